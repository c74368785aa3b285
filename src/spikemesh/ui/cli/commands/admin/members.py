"""`spikemesh admin members`: list who contributes what."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

from spikemesh.run.admin.history import read_members
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION
from spikemesh.ui.cli.render.moderation import ID_DIGITS, print_table
from spikemesh.ui.cli.render.text import escape_name, print_json
from spikemesh.utils.units import format_duration


def members(folder: Annotated[Path, FOLDER_ARGUMENT], as_json: Annotated[bool, JSON_OPTION] = False) -> None:
    """List a run's members, their updates and the invites.

    A node appears here once it has published an update. It chooses its name and reports its tokens itself, so identify
    a person by their invite.
    """
    result = read_members(RunFolder.open_existing(folder))
    if as_json:
        print_json(result)
        return
    rows = [
        (
            member.key[:ID_DIGITS],
            member.name,
            member.role,
            member.invite,
            member.num_updates,
            member.num_removed,
            f"{member.num_tokens:,}",
            _format_age(member.last_time_s),
        )
        for member in result.members
    ]
    counts = ("updates", "removed", "tokens")
    print_table(("key", "name", "role", "invite", *counts, "last update"), rows, right=counts)
    print(f"\nopen invites: {escape_name(', '.join(result.open_invites)) or 'none'}")
    if result.closed_invites:
        print(f"closed invites: {escape_name(', '.join(result.closed_invites))}")


def _format_age(time_s: float | None) -> str:
    if time_s is None:
        return ""
    age_s = max(0.0, time.time() - time_s)
    return f"{format_duration(age_s)} ago"
