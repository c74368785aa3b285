"""`spikemesh join`: run a node, either in a new folder from a ticket or in an existing folder.

A flag that is left out is None, which means that the node keeps the value in its folder. `join` validates the options,
has `prepare_join` set up the folder and the training, and calls `run_node` until a signal or `spikemesh stop` ends it.

On a machine with a graphics card, all that happens in a child process (see `restarts`).

Under `torchrun`, only the process of rank 0 runs the node. The others only help to compute its training steps.
"""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.lm.reference import make_file_check
from spikemesh.lm.worker import connect_ranks, prepare_training
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.config.node_config import check_option, encode_dataset
from spikemesh.run.damage import Recovery
from spikemesh.run.default_folder import find_default_folder
from spikemesh.run.join import prepare_join, run_node
from spikemesh.run.monitor.event_log import LOG_NAME, log_event
from spikemesh.run.stop import watch_for_stop
from spikemesh.swarm.clock import SystemClock
from spikemesh.swarm.events import EventBus
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.dashboard_link import serve_beside_node
from spikemesh.ui.cli.name_prompt import ask_for_name
from spikemesh.ui.cli.options import (
    check_threads,
    complete_device,
    join_columns,
    parse_bucket_urls,
    parse_node_options,
    parse_relays,
)
from spikemesh.ui.cli.ranks import follow_rank_0
from spikemesh.ui.cli.render.node import print_events
from spikemesh.ui.cli.restarts import restart_when_gpu_returns, stop_with_supervisor, supervise_if_needed
from spikemesh.ui.cli.shutdown import graceful_shutdown
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.system.process import signal_main_thread
from spikemesh.utils.system.supervisor import read_supervision
from spikemesh.utils.system.terminal import can_prompt, can_wait_for_eof

# The help must fit on one screen, so each flag gets one line. Rare options have no flag, and are given with `--set`.
_advanced = partial(typer.Option, rich_help_panel="For organizers, servers and scripts")


def _check_stdin_pollable(requested: bool) -> bool:
    """Reject `--exit-on-eof` if stdin is a regular file or /dev/null.

    Reading either of them reaches the end of the input right away, so the node would exit as soon as it starts.
    """
    if requested and not can_wait_for_eof(0):
        raise typer.BadParameter(
            "standard input must be a pipe or a terminal, but it is a file or is closed. Remove this option."
        )
    return requested


def join(
    context: typer.Context,
    run: Annotated[
        str | None,
        typer.Argument(metavar="[RUN]", help="A run's URL, a ticket or a node's folder. Default: your only node."),
    ] = None,
    name: Annotated[str | None, typer.Option(help="Public name under which your work is credited.")] = None,
    hours: Annotated[str | None, typer.Option(help="Train only in these local hours, such as 22-7.")] = None,
    only_idle: Annotated[
        bool | None, typer.Option("--only-idle", help="Yield to the CPU's users, as to the GPU's.")
    ] = None,
    max_load: Annotated[int | None, typer.Option(help="Train only this percentage of the time.")] = None,
    device: Annotated[
        str | None, typer.Option(help="auto (default), cpu, cuda, cuda:N, xpu or mps.", autocompletion=complete_device)
    ] = None,
    threads: Annotated[int | None, typer.Option(help="CPU threads for training.", callback=check_threads)] = None,
    max_mbit: Annotated[float | None, typer.Option(help="Upload limit in Mbit/s.")] = None,
    monthly_gb: Annotated[float | None, typer.Option(help="Traffic limit per month, down plus up.")] = None,
    folder: Annotated[Path | None, typer.Option(help="Keep a new node in this folder.", file_okay=False)] = None,
    data: Annotated[str | None, typer.Option(help="Train on your text, not the run's.", metavar="DATASET")] = None,
    column: Annotated[list[str] | None, typer.Option(help="Its column, if it is a table. Default: text.")] = None,
    model: Annotated[Path | None, typer.Option(help="The run's model, if you got it as a Python file.")] = None,
    allow_private_addresses: Annotated[
        bool | None, typer.Option("--allow-private-addresses", help="Let the run read (and reveal) your local servers.")
    ] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option("--set", help="Any option that `spikemesh config --help` lists.", metavar="NAME=VALUE"),
    ] = None,
    train: Annotated[bool | None, _advanced(help="Train, or else take part without training.")] = None,
    link: Annotated[
        str | None, _advanced(help="An aggregator's Mbit/s, which limit its guests.", metavar="DOWN/UP")
    ] = None,
    eval_data: Annotated[str | None, _advanced(help="Private text for screening guests.", metavar="DATASET")] = None,
    bind: Annotated[str | None, _advanced(help="UDP address to listen on.", metavar="IP:PORT")] = None,
    relay: Annotated[list[str] | None, _advanced(help="Your own relay, or none, or public.", metavar="URL")] = None,
    bucket: Annotated[list[str] | None, _advanced(help="Shared folder or S3 URL for updates.", metavar="URL")] = None,
    json_lines: Annotated[bool, _advanced("--json-lines", help="Print every event as a line of JSON.")] = False,
    exit_on_eof: Annotated[
        bool, _advanced("--exit-on-eof", help="Exit when standard input closes.", callback=_check_stdin_pollable)
    ] = False,
) -> None:
    """Join a run and train with other workers.

    Stop with Ctrl-C, and run this again to resume. The options are saved.
    """
    flags = {
        "name": name,
        "hours": hours,
        "only-idle": only_idle,
        "max-load": max_load,
        "device": device,
        "threads": threads,
        "max-mbit": max_mbit,
        "monthly-gb": monthly_gb,
        "data": None if data is None else encode_dataset(data),
        "column": join_columns(column),
        "allow-private-addresses": allow_private_addresses,
        "train": train,
        "link": link,
        "eval-data": None if eval_data is None else encode_dataset(eval_data),
        "bind": bind,
        "relay": parse_relays(relay),
        "bucket": parse_bucket_urls(bucket) or None,
    }
    options = parse_node_options(assignments)
    for option, value in flags.items():
        if value is None:
            continue
        if option in options:
            context.fail(f"pass {option} either as a flag or with --set, not both.")
        with usage_errors(f"--{option}"):
            check_option(option, value)
        options[option] = value
    ranks = connect_ranks()
    if ranks is not None and ranks.rank:
        return follow_rank_0(ranks, model)
    if ranks is None:  # torchrun has restarts of its own.
        supervise_if_needed(options.get("device"), has_target=bool(run or folder))
    shutdown = context.with_resource(graceful_shutdown(on_eof=exit_on_eof))
    supervision = read_supervision()
    if supervision is not None:
        stop_with_supervisor(supervision)
        if supervision.num_faults and not supervision.has_crashed:
            options = {}  # The previous process has saved them, and the owner may have changed them since.
    with show_progress(hidden=json_lines) as progress:
        prepare = partial(
            prepare_training, is_data_explicit="data" in options, pause_on_battery=True, ranks=ranks, progress=progress
        )
        target = (folder or find_default_folder()) if run is None else run
        check_run = None if model is None else make_file_check(model)
        setup = prepare_join(target, folder, options, prepare, model=LANGUAGE_MODEL, check_run=check_run)
    is_unattended = json_lines or exit_on_eof or "TORCHELASTIC_RUN_ID" in os.environ
    is_new = not setup.folder.has_genesis and setup.folder.read_origin() is None
    if "name" not in options and is_new and not is_unattended and can_prompt():
        setup = replace(setup, config=setup.config.with_options({"name": ask_for_name()}))

    def stop() -> None:
        shutdown.exit_code = 0  # The node may be shutting down already, in order to restart.
        signal_main_thread()

    context.with_resource(watch_for_stop(setup.folder.path, stop))
    if setup.training is not None:
        keep_freed_memory()  # This tunes malloc for training, which must be done before the network threads start.
    listener = context.with_resource(print_events(setup.folder, json_lines=json_lines))
    if setup.config.dashboard and not is_unattended:
        is_first_start = is_new or (setup.folder.has_genesis and not (setup.folder.path / LOG_NAME).exists())
        serve_beside_node(context, setup.folder.path, listener, may_open=is_first_start)
    listeners = [listener]
    if setup.folder.has_genesis and setup.folder.read_genesis().is_public:
        from spikemesh.ui.site.upkeep import keep_site_current

        listeners.append(context.with_resource(keep_site_current(setup.folder, listener)))
    if supervision is not None:
        setup = replace(setup, start_s=supervision.start_s)
        events = EventBus(SystemClock(), partial(log_event, setup.folder.path), listener)
        restart_when_gpu_returns(supervision, shutdown, events.emit)
    # An error may have ended the other ranks.
    recovery = Recovery(is_supervised=supervision is not None) if ranks is None else None
    shutdown.run(run_node(setup, until=shutdown.run_until_signal, listeners=listeners, recovery=recovery))
