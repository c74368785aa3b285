"""`spikemesh verify`: check that a merged checkpoint matches its inputs bit for bit."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import Divergence
from spikemesh.models.spiking.pretrained import find_model
from spikemesh.ui.cli.render.text import MAX_LISTED, escape_name, print_json
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import format_bytes, format_count


def verify(
    out: Annotated[Path, typer.Argument(metavar="MERGED", help="A checkpoint written by `spikemesh merge`.")],
    inputs: Annotated[
        list[Path],
        typer.Argument(
            metavar="INPUTS...",
            help="All original checkpoints of the merge, in any order.",
        ),
    ],
    base: Annotated[Path | None, typer.Option(help="The model that was passed to `merge --base`, if any.")] = None,
    mask_from: Annotated[
        Path | None, typer.Option(help="The file that was passed to `merge --mask-from`, if any.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the report as JSON.")] = False,
) -> None:
    """Check that a merged checkpoint matches its inputs.

    A merged checkpoint records which inputs and options produced it. This command repeats that merge and compares the
    result with MERGED, bit for bit. If the two differ, the exit code is 9. No checkpoint is written.
    """
    from spikemesh.models.spiking.merging import verify as run

    inputs = [find_model(path) for path in inputs]
    base = base and find_model(base)
    with show_progress(hidden=as_json) as progress:
        report = run(out, inputs, base=base, mask_from=mask_from, progress=progress)
    differences = report.differences
    if as_json:
        print_json({"equal": not differences, "differences": differences})
    elif not differences:
        print(
            f"{escape_name(out)} matches its {format_count(len(report.recipe.sources), 'input')} bit for bit "
            f"({report.recipe.method}; {format_count(report.num_tensors, 'tensor')}, "
            f"{format_bytes(report.num_bytes)})."
        )
    if differences:
        details = "; ".join(
            f"{d.tensor[:200]!r} differs at element {d.element} "
            f"(expected {d.expected[:200]!r}, found {d.actual[:200]!r})"
            for d in differences[:MAX_LISTED]
        )
        more = f", and {len(differences) - MAX_LISTED} more" if len(differences) > MAX_LISTED else ""
        raise Divergence(
            f"{out} does not match its inputs: {details}{more}. Do not use this file. Run the merge again."
        )
