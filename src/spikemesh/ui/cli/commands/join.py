"""`spikemesh join`: run a node, either in a new folder from a ticket or in an existing folder.

Most of this file declares options. A saved option defaults to None, which means that the node keeps the value in its
folder. The body of `join` validates the options, has `prepare_join` set up the folder and the training, and then calls
`run_node` until a signal or `spikemesh stop` ends it.

Under `torchrun`, only the process of rank 0 runs the node. The others only help to compute its training steps.
"""

from __future__ import annotations

import os
import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from spikemesh.lm.reference import make_file_check
from spikemesh.lm.worker import prepare_training
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.config.node_config import MAX_KEEP_GB, MAX_NICENESS, check_option, encode_dataset, encode_path
from spikemesh.run.config.parsing import MAX_SEED
from spikemesh.run.damage import Recovery
from spikemesh.run.default_folder import find_default_folder
from spikemesh.run.join import prepare_join, run_node
from spikemesh.run.stop import watch_for_stop
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.name_prompt import ask_for_name
from spikemesh.ui.cli.options import (
    BUCKET_HELP,
    COLUMN_HELP,
    DASHBOARD_BIND_HELP,
    DATA_FORMATS_HELP,
    DEVICE_HELP,
    EVAL_DATA_HELP,
    MICRO_BATCH_HELP,
    PRECISION_HELP,
    RELAY_HELP,
    Precision,
    check_dashboard_options,
    check_threads,
    complete_device,
    parse_bucket_urls,
    parse_relays,
    start_dashboard,
)
from spikemesh.ui.cli.render.node import print_events
from spikemesh.ui.cli.shutdown import STOP_SIGNALS, graceful_shutdown
from spikemesh.ui.cli.streams import write_with_timeout
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.system.process import HANGUP_SIGNAL, signal_main_thread
from spikemesh.utils.system.terminal import can_prompt, can_wait_for_eof

if TYPE_CHECKING:
    from spikemesh.diloco.ranks import Ranks

# The headings in the help, which appear in the order of their first option.
COMMON = "Common options"
DATA = "Data"
COMPUTE = "Compute"
SCHEDULE = "Schedule"
NETWORK = "Network"
NODE = "Node"
OUTPUT = "Output"


def _check_stdin_pollable(requested: bool) -> bool:
    """Reject `--exit-on-eof` if stdin is a regular file or /dev/null.

    Reading either of them reaches the end of the input right away, so the node would exit as soon as it starts.
    """
    if requested and not can_wait_for_eof(0):
        raise typer.BadParameter(
            "standard input must be a pipe or a terminal, but it is a file or is closed. Remove this option."
        )
    return requested


def _connect_ranks() -> Ranks | None:
    """Return the group of processes, if `torchrun` has started several."""
    if "TORCHELASTIC_RUN_ID" not in os.environ or os.environ.get("WORLD_SIZE", "1") == "1":
        return None
    keep_freed_memory()
    from spikemesh.lm.train.data_parallel import init_ranks

    return init_ranks()


def _follow_rank_0(ranks: Ranks, model_file: Path | None) -> None:
    from spikemesh.lm.train.data_parallel import follow

    # torchrun signals all ranks at once, but rank 0 needs the others to finish its current step.
    for signal_number in (*STOP_SIGNALS, HANGUP_SIGNAL):
        signal.signal(signal_number, signal.SIG_IGN)
    follow(ranks, model_file)


def _option(section: str, help: str, *names: str, **kwargs: Any) -> Any:
    return typer.Option(*names, help=help, rich_help_panel=section, **kwargs)


def join(
    context: typer.Context,
    run: Annotated[
        str | None,
        typer.Argument(
            metavar="[RUN]",
            help="To join for the first time, give the URL of the run's page, or a ticket: an invitation string from "
            "`spikemesh ticket`. To start a node that already exists, give that again, or its folder. Default: the "
            "node that has joined without --folder.",
        ),
    ] = None,
    data: Annotated[
        str | None,
        _option(
            COMMON,
            f"Your own dataset to train on. {DATA_FORMATS_HELP} Default: the run's dataset. A run that was created "
            "from local files has none.",
            metavar="DATASET",
        ),
    ] = None,
    folder: Annotated[
        Path | None,
        _option(
            COMMON,
            "Folder for a node that joins by ticket. Default: one for each run in your data folder, or in the folder "
            "that the environment variable SPIKEMESH_NODES names.",
            file_okay=False,
        ),
    ] = None,
    name: Annotated[str | None, _option(COMMON, "Public name under which your work is credited.")] = None,
    device: Annotated[
        str | None, _option(COMMON, f"{DEVICE_HELP} Default: auto.", metavar="NAME", autocompletion=complete_device)
    ] = None,
    hours: Annotated[
        str | None, _option(COMMON, "Train only in these local hours, such as 22-7 or 12-13,18:30-24. Default: all.")
    ] = None,
    dashboard: Annotated[bool, _option(COMMON, "Show this node in a web page while it runs.", "--dashboard")] = False,
    column: Annotated[str | None, _option(DATA, f"{COLUMN_HELP} Default: text.")] = None,
    allow_private_addresses: Annotated[
        bool | None,
        _option(
            DATA,
            "Let the run's dataset be on this machine or in your network, or use plain HTTP. The run's admin could "
            "then have your node train on, and so reveal, what those servers hold.",
        ),
    ] = None,
    hub_token_for: Annotated[
        str | None,
        _option(DATA, "Use your Hugging Face token if the run's dataset is this one.", metavar="OWNER/NAME"),
    ] = None,
    eval_data: Annotated[str | None, _option(DATA, EVAL_DATA_HELP, metavar="DATASET")] = None,
    seed: Annotated[
        int | None,
        _option(DATA, "Seed for the batch order. Default: derived from the node's key.", min=0, max=MAX_SEED),
    ] = None,
    model: Annotated[
        Path | None, _option(COMPUTE, "Python file of the run's model, if that is not installed.", metavar="FILE")
    ] = None,
    precision: Annotated[Precision | None, _option(COMPUTE, f"{PRECISION_HELP} Default: auto.")] = None,
    micro_batch: Annotated[int | None, _option(COMPUTE, f"{MICRO_BATCH_HELP} Default: 0.", min=0, max=1 << 16)] = None,
    threads: Annotated[
        int | None, _option(COMPUTE, "CPU threads for training. Default: 0 (torch decides).", callback=check_threads)
    ] = None,
    nice: Annotated[
        int | None,
        _option(
            COMPUTE, "Unix nice value for CPU work. Higher means lower priority. Default: 10.", min=0, max=MAX_NICENESS
        ),
    ] = None,
    train: Annotated[
        bool | None, _option(COMPUTE, "With --no-train, the node still stores and forwards updates. Default: --train.")
    ] = None,
    only_idle: Annotated[
        bool | None, _option(SCHEDULE, "Train only while other programs are using neither the CPU nor the GPU.")
    ] = None,
    pause_on_battery: Annotated[
        bool | None, _option(SCHEDULE, "Pause training while a laptop is unplugged. Default: --pause-on-battery.")
    ] = None,
    duration: Annotated[
        str | None,
        _option(
            SCHEDULE,
            "Exit after this long, such as 2h or 1h30m. The minimum is 1m. Default: no limit.",
            "--for",
            metavar="DURATION",
        ),
    ] = None,
    bind: Annotated[
        str | None, _option(NETWORK, "UDP address to listen on. Default: 0.0.0.0:0 (any free port).", metavar="IP:PORT")
    ] = None,
    relay: Annotated[
        list[str] | None,
        _option(NETWORK, f"{RELAY_HELP} Default: the ticket's, or else public.", metavar="URL"),
    ] = None,
    bucket: Annotated[list[str] | None, _option(NETWORK, BUCKET_HELP, metavar="URL")] = None,
    max_mbit: Annotated[float | None, _option(NETWORK, "Upload limit in Mbit/s. Default: 0 (no limit).", min=0)] = None,
    link: Annotated[
        str | None,
        _option(
            NETWORK,
            "A sealer's download and upload speeds in Mbit/s, which set how many guests it takes. Default: 100/20, or "
            "1000/1000 without relays.",
            metavar="DOWN/UP",
        ),
    ] = None,
    keep_gb: Annotated[
        float | None,
        _option(
            NODE,
            "Disk budget for weight updates, in GB. Training pauses if it fills up while all sealers are offline. "
            "It also limits how far a rollback from this node can reach. Default: 4, and 16 for the node that created "
            "the run. A large model raises it to the size of 16 dense updates.",
            min=0,
            max=MAX_KEEP_GB,
        ),
    ] = None,
    restore_gb: Annotated[
        float | None,
        _option(
            NODE,
            "Disk budget for restore points (older merged models), in GB. It is raised to hold at least four. "
            "Default: 6. With 0, the node saves none.",
            min=0,
            max=MAX_KEEP_GB,
        ),
    ] = None,
    exit_on_eof: Annotated[
        bool,
        _option(
            NODE, "Exit when stdin closes. Useful for subprocesses.", "--exit-on-eof", callback=_check_stdin_pollable
        ),
    ] = False,
    dashboard_bind: Annotated[
        str | None, _option(OUTPUT, f"{DASHBOARD_BIND_HELP} Implies --dashboard.", metavar="IP:PORT")
    ] = None,
    tensorboard: Annotated[
        Path | None, _option(OUTPUT, "Write TensorBoard logs to this folder.", metavar="DIR", file_okay=False)
    ] = None,
    verbose: Annotated[bool, _option(OUTPUT, "Print all events, not only the important ones.", "--verbose")] = False,
    quiet: Annotated[bool, _option(OUTPUT, "Print only errors.", "--quiet")] = False,
    json_lines: Annotated[bool, _option(OUTPUT, "Print every event as a line of JSON.", "--json-lines")] = False,
) -> None:
    """Join a run and train with other workers.

    This starts a node, which trains in rounds. After each round, the node sends its weight update to the other nodes
    (its peers) and merges their updates into its model. End it with Ctrl-C or `spikemesh stop`, and run the same
    command again to resume.

    Options for data, compute, schedule, network and TensorBoard are saved in the node's folder and reused on
    later starts. Use `spikemesh config FOLDER` to show or reset them.

    Under `torchrun`, all processes form one worker and split each batch between them.

    \b
    Examples:
      spikemesh join my-run
      spikemesh join https://example.org/my-run
      spikemesh join TICKET --data ./books
      spikemesh join TICKET --hours 22-7 --max-mbit 5
      spikemesh join TICKET --device cuda:1 --folder second-card
      torchrun --nproc-per-node 2 -m spikemesh join my-run
    """
    options = {
        "data": None if data is None else encode_dataset(data),
        "column": column,
        "allow-private-addresses": allow_private_addresses,
        "hub-token-for": hub_token_for,
        "eval-data": None if eval_data is None else encode_dataset(eval_data),
        "seed": seed,
        "train": train,
        "hours": hours,
        "only-idle": only_idle,
        "pause-on-battery": pause_on_battery,
        "nice": nice,
        "for": duration,
        "threads": threads,
        "device": device,
        "precision": precision,
        "micro-batch": micro_batch,
        "bind": bind,
        "bucket": parse_bucket_urls(bucket),
        "relay": parse_relays(relay),
        "max-mbit": max_mbit,
        "link": link,
        "name": name,
        "keep-gb": keep_gb,
        "restore-gb": restore_gb,
        "tensorboard": tensorboard and encode_path(tensorboard),
    }
    options = {name: value for name, value in options.items() if value is not None}
    for option, value in options.items():
        with usage_errors(f"--{option}"):
            check_option(option, value)
    if dashboard or dashboard_bind:
        check_dashboard_options(dashboard_bind)
    ranks = _connect_ranks()
    if ranks is not None and ranks.rank:
        return _follow_rank_0(ranks, model)
    shutdown = context.with_resource(graceful_shutdown(on_eof=exit_on_eof))
    with show_progress(hidden=json_lines) as progress:
        prepare = partial(
            prepare_training, is_data_explicit="data" in options, pause_on_battery=True, ranks=ranks, progress=progress
        )
        target = (folder or find_default_folder()) if run is None else run
        check_run = None if model is None else make_file_check(model)
        setup = prepare_join(target, folder, options, prepare, model=LANGUAGE_MODEL, check_run=check_run)
    is_unattended = quiet or json_lines or exit_on_eof or "TORCHELASTIC_RUN_ID" in os.environ
    is_new = not setup.folder.has_genesis and setup.folder.read_origin() is None
    if name is None and is_new and not is_unattended and can_prompt():
        setup = replace(setup, config=setup.config.with_options({"name": ask_for_name()}))
    context.with_resource(watch_for_stop(setup.folder.path, signal_main_thread))
    if setup.training is not None:
        keep_freed_memory()  # This tunes malloc for training, which must be done before the network threads start.
    if dashboard or dashboard_bind:
        url = start_dashboard(context, setup.folder.path, dashboard_bind)
        write_with_timeout(lambda: print(f"dashboard {url}", file=sys.stderr if json_lines else sys.stdout, flush=True))
    listener = context.with_resource(print_events(setup.folder, json_lines=json_lines, verbose=verbose, quiet=quiet))
    listeners = [listener]
    if setup.folder.has_genesis and setup.folder.read_genesis().is_public:
        from spikemesh.ui.site.folder import keep_site_current

        listeners.append(context.with_resource(keep_site_current(setup.folder, listener)))
    recovery = Recovery(setup.folder) if ranks is None else None  # An error may have ended the other ranks.
    shutdown.run(run_node(setup, until=shutdown.run_until_signal, listeners=listeners, recovery=recovery))
