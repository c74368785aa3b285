"""`spikemesh admin members`: list who contributes what."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from spikemesh.run.admin.history import read_members
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION
from spikemesh.ui.cli.render.moderation import format_time_since
from spikemesh.ui.cli.render.text import escape_name, print_json, print_table
from spikemesh.utils.units import ID_DIGITS


def members(folder: Annotated[Path, FOLDER_ARGUMENT], as_json: Annotated[bool, JSON_OPTION] = False) -> None:
    """List a run's members, their updates, the sealers and the invites.

    A node appears here once it has published an update or is a sealer. Its name and its tokens come from its updates,
    and it chooses them itself, so identify a person by their invite.
    """
    result = read_members(RunFolder.open_existing(folder))
    if as_json:
        print_json(result)
        return
    rows = [
        (
            member.key[:ID_DIGITS],
            "(no update yet)" if member.last_time_s is None else member.name,
            member.role,
            member.invite,
            member.num_updates,
            member.num_removed,
            f"{member.num_tokens:,}",
            "" if member.last_time_s is None else format_time_since(member.last_time_s),
        )
        for member in result.members
    ]
    counts = ("updates", "removed", "tokens")
    print_table(("key", "name", "role", "invite", *counts, "last update"), rows, right=counts)
    print(f"\nsealers: {', '.join(key[:ID_DIGITS] for key in result.sealers) or 'none'}")
    print(f"active invites: {escape_name(', '.join(result.active_invites)) or 'none'}")
    if result.revoked_invites:
        print(f"revoked invites: {escape_name(', '.join(result.revoked_invites))}")
