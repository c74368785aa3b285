"""`spikemesh join`: take part in a run as a volunteer, or go on where you left."""

from __future__ import annotations

import select
import sys
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.options import BUCKET_OPTION, COLUMN_OPTION, DATA_HELP, MAX_SEED, bucket_urls, check_threads, checked
from spikemesh.cli.render.node import telling
from spikemesh.cli.shutdown import told_to_leave
from spikemesh.memory import keep_freed_memory
from spikemesh.report.progress import shown_progress
from spikemesh.run.config.node_config import MAX_KEEP_GB, MAX_NICENESS, place_text
from spikemesh.run.config.parsing import check_bind, check_name, check_relay, parse_share
from spikemesh.run.config.times import parse_hours, parse_span
from spikemesh.run.idle import check_idle_is_known
from spikemesh.run.join import prepare, take_part
from spikemesh.transport.rate_limit import check_max_mbit


class Device(StrEnum):
    CPU = "cpu"
    CUDA = "cuda"


def _can_wait_for_input(asked: bool) -> bool:
    """The end of a file or of /dev/null is there already, and nothing tells of it."""
    if asked:
        try:
            with select.epoll() as waiting:
                waiting.register(sys.stdin.fileno())
        except (OSError, ValueError):
            raise typer.BadParameter(
                "expected a pipe or a terminal on standard input, got a file or nothing; leave the option out"
            ) from None
    return asked


def join(
    context: typer.Context,
    run: Annotated[str, typer.Argument(help="A ticket, or the folder of a run you made or joined before.")],
    folder: Annotated[
        Path | None, typer.Option(file_okay=False, help="Where your node lives. Default: runs/ and the run's id.")
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(help=f"Your training text: {DATA_HELP}"),
    ] = None,
    column: Annotated[str | None, COLUMN_OPTION] = None,
    share: Annotated[
        str | None, typer.Option("--share", "--shard", help="Which part of the text: 2/4 is the second quarter.")
    ] = None,
    seed: Annotated[int | None, typer.Option(min=0, max=MAX_SEED, help="Order of the training text.")] = None,
    hours: Annotated[
        str | None, typer.Option(help="Train in these hours only, by the local clock: 22-7, or 12-13,18:30-24.")
    ] = None,
    only_idle: Annotated[
        bool | None, typer.Option(help="Train only while other programs leave the processors alone. On Linux.")
    ] = None,
    nice: Annotated[
        int | None,
        typer.Option(min=0, max=MAX_NICENESS, help="How far training gives way to other programs. Without: 10."),
    ] = None,
    stay: Annotated[str | None, typer.Option("--for", help="Leave after this time, such as 2h or 1h30m.")] = None,
    bind: Annotated[str | None, typer.Option(help="ip:port to listen on; port 0 takes any.")] = None,
    threads: Annotated[
        int | None, typer.Option(callback=check_threads, help="Processor threads for training; 0 leaves it to torch.")
    ] = None,
    device: Annotated[Device | None, typer.Option(help="What to train on; cuda is a GPU.")] = None,
    bucket: Annotated[list[str] | None, BUCKET_OPTION] = None,
    relay: Annotated[
        str | None,
        typer.Option(
            help="http(s)://host:port of a relay, for volunteers who cannot dial each other. Without: the ticket's."
        ),
    ] = None,
    max_mbit: Annotated[
        float | None, typer.Option(min=0, help="Send at most so many Mbit in a second. 0: no limit.")
    ] = None,
    name: Annotated[str | None, typer.Option(help="What others see you as.")] = None,
    keep_gb: Annotated[
        float | None,
        typer.Option(
            min=0,
            max=MAX_KEEP_GB,
            help="GB of the newest deltas to keep for others; at most twice that is on the disk. Without: 4.",
        ),
    ] = None,
    train: Annotated[bool | None, typer.Option(help="Train; --no-train only keeps and passes on.")] = None,
    not_founder: Annotated[
        bool, typer.Option("--not-founder", help="Go on as a new volunteer where the founder's key can sign no more.")
    ] = False,
    verbose: Annotated[bool, typer.Option(help="Say more.")] = False,
    quiet: Annotated[bool, typer.Option(help="Say nothing but errors; `spikemesh status` tells all.")] = False,
    json_lines: Annotated[
        bool, typer.Option("--json-lines", help="Say everything as lines of JSON, for programs.")
    ] = False,
    leave_at_eof: Annotated[
        bool,
        typer.Option(
            "--leave-at-eof",
            callback=_can_wait_for_input,
            help="Leave when standard input closes: for programs that start nodes.",
        ),
    ] = False,
) -> None:
    """Train together with others. Ctrl-C leaves; `spikemesh join FOLDER` goes on where you left.

    The folder remembers what you say of your text, machine and network: `spikemesh settings FOLDER` shows it.
    """
    said = {
        "data": data and place_text(data),
        "column": column,
        "share": share if share is None else checked(parse_share, share, "--share") and share,
        "seed": seed,
        "train": train,
        "hours": hours and checked(parse_hours, hours, "--hours") and hours,
        "only-idle": only_idle and checked(check_idle_is_known, only_idle, "--only-idle"),
        "nice": nice,
        "for": stay and checked(parse_span, stay, "--for") and stay,
        "threads": threads,
        "device": device,
        "bind": bind and checked(check_bind, bind, "--bind"),
        "bucket": bucket_urls(bucket),
        "relay": checked(check_relay, relay, "--relay"),
        "max-mbit": max_mbit and checked(check_max_mbit, max_mbit, "--max-mbit"),
        "name": name and checked(check_name, name, "--name"),
        "keep-gb": keep_gb,
    }
    said = {name: value for name, value in said.items() if value is not None}
    leaving = context.with_resource(told_to_leave(at_eof=leave_at_eof))
    with shown_progress(hidden=json_lines) as progress:
        joining = prepare(run, folder, said, not_founder=not_founder, progress=progress)
    if joining.training is not None:
        keep_freed_memory()  # before the network starts its threads
    listener = context.with_resource(telling(joining.folder, json_lines=json_lines, verbose=verbose, quiet=quiet))
    leaving.run(
        take_part(
            joining,
            until=leaving.until_told,
            listeners=[listener],
        )
    )
