"""`spikemesh admin points`: list the restore points of the members that are online."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from spikemesh.lm.model_functions import SPIKING_MODEL
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION
from spikemesh.ui.cli.render.moderation import format_time_since
from spikemesh.ui.cli.render.text import format_names, print_json, print_table
from spikemesh.utils.units import ID_DIGITS, format_bytes


def points(folder: Annotated[Path, FOLDER_ARGUMENT], as_json: Annotated[bool, JSON_OPTION] = False) -> None:
    """List the restore points of the members that are online.

    Use this if your own node was offline when the model was damaged. Pass a point to `spikemesh admin rollback`, or to
    `spikemesh admin sealer --remove --restore`. Nothing proves what a member reports or what its point contains, so
    choose a member whom you trust. `spikemesh status` lists your own restore points.

    \b
    Example:
      spikemesh admin points my-run
    """
    from spikemesh.run.admin import commands

    listed = commands.list_member_points(RunFolder.open_existing(folder), SPIKING_MODEL)
    if as_json:
        print_json(listed)
        return
    if not listed:
        print("no reachable member has a restore point")
        return
    rows = []
    for point in listed:
        saved = format_time_since(point.time_s)
        rows.append(
            (point.id, point.name, saved, point.num_updates, format_bytes(point.num_bytes), point.pin_reason or "")
        )
    print_table(("point", "name", "saved", "updates", "size", "pinned before"), rows, right=("updates", "size"))
    for signer in sorted({point.wrong_sum_signer for point in listed if point.wrong_sum_signer is not None}):
        witnesses = {point.member[:ID_DIGITS] for point in listed if point.wrong_sum_signer == signer}
        print(f"\n{signer[:ID_DIGITS]} has signed a wrong sum, according to {format_names(sorted(witnesses))}")
