"""`spikemesh unmerge`: remove LoRA adapters from a merged model."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.arguments import usage_errors
from spikemesh.cli.commands.merge import parse_size, treat_termination_as_interrupt
from spikemesh.cli.render.lora import print_adapter_report
from spikemesh.display.progress import show_progress
from spikemesh.system import return_freed_memory


def unmerge(
    merged: Annotated[Path, typer.Argument(metavar="MERGED", help="The model that the adapters were merged into.")],
    adapters: Annotated[
        list[Path], typer.Argument(metavar="ADAPTERS...", help="The adapters to remove, as folders saved by PEFT.")
    ],
    out: Annotated[
        Path,
        typer.Option("--out", "-o", help="Output folder, or a single output file if the name ends in .safetensors."),
    ],
    base: Annotated[
        Path | None, typer.Option(help="The base model. Needed only if it has moved since the merge.")
    ] = None,
    residual: Annotated[
        Path | None, typer.Option(help="The file written by `merge --keep-residual`. By default, it is next to MERGED.")
    ] = None,
    shard_size: Annotated[
        str | None, typer.Option(help="Split the output into shards of at most this size, such as 5GB.")
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="Replace an existing checkpoint at --out.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the report as JSON.")] = False,
) -> None:
    """Remove LoRA adapters from a merged model, exactly.

    The output is bit-identical to what `spikemesh merge` would produce from only the remaining adapters, with the same
    weights. If no adapters remain, the output is bit-identical to the base model.

    Merging rounds the model's values, so simply subtracting an adapter would not be exact. This command corrects the
    rounding with the file that `merge --keep-residual` writes. If that file is missing, the command needs the base
    model and the remaining adapters instead. It looks for them at the paths where spikemesh last read them.
    """
    treat_termination_as_interrupt()
    shard_bytes = None if shard_size is None else parse_size(shard_size)
    from spikemesh.checkpoint.lora import unmerge as run

    return_freed_memory()
    with show_progress(hidden=as_json) as progress, usage_errors():
        report = run(
            merged,
            adapters,
            out=out,
            base=base,
            residual=residual,
            shard_bytes=shard_bytes,
            force=force,
            progress=progress,
        )
    print_adapter_report(report, as_json=as_json)
