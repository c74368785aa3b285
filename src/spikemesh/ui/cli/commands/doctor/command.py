"""The `doctor` subcommand, which runs all checks and prints their findings.

The checks are in `machine`, `folder` and `network`. Each returns `Finding`s, whose state is ok, note or error. They
examine the folder, peers and buckets that `spikemesh join` would use with the same arguments.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from spikemesh.errors import StoreError, TicketError, missing_packages
from spikemesh.run.config.node_config import DESCRIPTIONS, NodeConfig, check_option
from spikemesh.run.config.parsing import find_folder
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import Ticket
from spikemesh.ui.cli.arguments import refuse_options, usage_errors
from spikemesh.ui.cli.commands.doctor import machine
from spikemesh.ui.cli.commands.doctor.bench import run_benchmark
from spikemesh.ui.cli.commands.doctor.bench_process import Options
from spikemesh.ui.cli.commands.doctor.finding import Finding, note, ok, problem
from spikemesh.ui.cli.commands.doctor.folder import check_folder
from spikemesh.ui.cli.options import (
    FAMILY_OPTION,
    JSON_OPTION,
    PRESET_HELP,
    complete_device,
    complete_preset,
    parse_node_options,
)
from spikemesh.ui.cli.render.text import escape_name, print_json
from spikemesh.utils.system.memory import available_memory_bytes

if TYPE_CHECKING:
    from spikemesh.ui.cli.commands.doctor.network import Contacts

NUM_TIMED_STEPS = 5
STATE_COLORS = {"ok": "green", "note": "yellow", "error": "red"}

_bench_option = partial(typer.Option, rich_help_panel="Measure training speed")


def doctor(
    context: typer.Context,
    run: Annotated[
        str | None,
        typer.Argument(
            metavar="RUN",
            help="A run's URL, a ticket from `spikemesh ticket`, or a node's folder. Without RUN, only this "
            "machine is checked.",
        ),
    ] = None,
    folder: Annotated[
        Path | None,
        typer.Option(file_okay=False, help="Folder in which you would join by ticket. Default: as for `join`."),
    ] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="NAME=VALUE",
            help="Check with this bind, relay or bucket, as for `join`. With --bench, choose the precision, the "
            "micro-batch, or a preset value such as model.d_model=256. Can be repeated.",
        ),
    ] = None,
    as_json: Annotated[bool, JSON_OPTION] = False,
    bench: Annotated[bool, _bench_option("--bench", help="Measure speed and memory instead of checking.")] = False,
    report: Annotated[
        Path | None,
        _bench_option(
            metavar="FILE", help="Like --bench, but also try a short public run, and write a report to FILE."
        ),
    ] = None,
    model: Annotated[str | None, FAMILY_OPTION] = None,
    preset: Annotated[
        str | None,
        _bench_option(
            help=f"{PRESET_HELP} Default: `dense-85m` if it fits the GPU, and otherwise `dense-25m`.",
            autocompletion=complete_preset,
        ),
    ] = None,
    device: Annotated[str, _bench_option(help=f"{DESCRIPTIONS['device']}.", autocompletion=complete_device)] = "auto",
) -> None:
    """Check whether this machine can join a run, or measure its speed.

    This checks the installation, GPU, memory, disk, network and clock, and suggests a fix for each problem. If a
    problem would prevent joining, the exit code is the one that `spikemesh join` would fail with.

    With --bench, it trains a new model on Python's standard library for a few minutes, and prints a report to paste
    into an issue. It compares a GPU's steps with the CPU's, times them without and with the fused kernels, and times
    the publishing of a round. It uses the network only for a model on the Hub, and deletes its temporary folder.

    \b
    Examples:
      spikemesh doctor
      spikemesh doctor TICKET
      spikemesh doctor --report report.md
      spikemesh doctor --bench
      spikemesh doctor --bench --model my_model.py
    """
    if bench or report is not None:
        refuse_options(context, ["run", "folder"], "cannot be combined with --bench")
        with usage_errors("--device"):
            check_option("device", device)
        overrides = tuple(text for text in assignments or () if "." in text.partition("=")[0])
        others = [text for text in assignments or () if text not in overrides]
        config = NodeConfig().with_options(_parse_options(others, ["precision", "micro-batch"]))
        bench_options = Options(
            model=model,
            preset=preset,
            assignments=overrides,
            device=device,
            precision=config.precision,
            micro_batch=config.micro_batch,
            num_steps=NUM_TIMED_STEPS,
        )
        run_benchmark(bench_options, as_json=as_json, report_path=report)
        return
    refuse_options(context, ["model", "preset", "device"], "applies only with --bench")
    options = _parse_options(assignments, ["bind", "relay"] if run is None else ["bind", "relay", "bucket"])
    findings = list(_run_checks(run, folder, options))
    problems = [finding for finding in findings if finding.state == "error"]
    if as_json:
        print_json({"ok": not problems, "findings": findings})
    else:
        _print_findings(findings)
    raise typer.Exit(problems[0].code if problems else 0)


def _parse_options(assignments: list[str] | None, allowed: list[str]) -> dict[str, object]:
    options = parse_node_options(assignments)
    if unused := options.keys() - allowed:
        raise typer.BadParameter(f"{min(unused)} has no effect here, unlike {', '.join(allowed)}", param_hint="--set")
    return options


def _run_checks(run: str | None, folder: Path | None, options: Mapping[str, object]) -> Iterator[Finding]:
    from spikemesh.kernels import instruction_set
    from spikemesh.run.download.bootstrap import advise_on_buckets
    from spikemesh.run.target import choose_relay
    from spikemesh.ui.cli.commands.doctor.network import Contacts, check_network

    wall_s = time.time()
    monotonic_s = time.monotonic()
    run_folder, ticket = _resolve_target(run, folder)
    yield machine.check_version()
    yield ok("kernels", f"compiled for {instruction_set}")
    yield from machine.check_gpu()
    yield from machine.check_several_cards()
    if run_folder.has_genesis:
        yield from check_folder(run_folder)
    yield machine.check_memory(available_memory_bytes())
    yield from machine.check_disk(run_folder.path)
    is_node_folder = run is not None or run_folder.has_genesis  # Otherwise a config.toml is some other program's.
    try:
        saved = run_folder.read_config(_may_affect_network) if is_node_folder else NodeConfig()
    except StoreError as error:  # With the default options, the checks could contact relays that are turned off.
        yield note("network", f"not checked, because {error.problem}")
    else:
        config = saved.with_options(options)
        ticket_relays = run_folder.read_ticket_relays() if ticket is None else ticket.relays
        try:
            relay = "none" if missing_packages("node") else choose_relay(config, ticket_relays)
        except TicketError as error:
            yield problem("ticket", TicketError(error.problem), error.hint)
            relay = "none"
        config = config.with_options({"relay": relay})
        if ticket is not None and (unused := [url for url in ticket.buckets if url not in config.bucket]):
            yield note("ticket", "its buckets are not checked (--set bucket=URL)", advise_on_buckets(unused))
        contacts = Contacts(run_id=None, relay=config.relay)
        if run is not None:
            contacts = _list_contacts(run_folder, ticket, config)
        last_port = run_folder.read_port()
        checks = check_network(config.bind, contacts, last_port=last_port, is_running=run_folder.is_running)
        yield from asyncio.run(checks)
    jumped_s = (time.time() - wall_s) - (time.monotonic() - monotonic_s)
    yield machine.check_clock(run_folder.path, time.time(), jumped_s)


def _may_affect_network(name: str) -> bool:
    """Return whether the network checks need this option. An unknown one may be a misspelled `relay = "none"`."""
    return (
        name in ("bind", "bucket", "relay", "allow-private-addresses")
        or name not in NodeConfig.__struct_encode_fields__
    )


def _resolve_target(run: str | None, folder: Path | None) -> tuple[RunFolder, Ticket | None]:
    """Return the node's folder, which may not exist yet, and the ticket if `run` is one."""
    if run is None:
        return RunFolder(folder or Path()), None
    from spikemesh.run.target import resolve_target

    path = find_folder(run)
    target = resolve_target(run, path or folder)
    return target.folder, None if path is not None and target.folder.has_genesis else target.ticket


def _list_contacts(run_folder: RunFolder, ticket: Ticket | None, config: NodeConfig) -> Contacts:
    """Return the peers, buckets and relay that the node would contact, with or without a ticket."""
    from spikemesh.swarm.sync.peers import to_peer_address
    from spikemesh.ui.cli.commands.doctor.network import Contacts

    run_id = None
    if ticket is None:
        peers = list(run_folder.read_peers())
        with contextlib.suppress(TicketError, StoreError):  # `check_folder` reports this.
            run_id = run_folder.read_run_id()
    else:
        peers = [to_peer_address(peer) for peer in ticket.peers]
        run_id = ticket.run_id
    is_public = run_folder.read_origin() is not None if ticket is None else ticket.is_public
    return Contacts(
        run_id=run_id,
        peers=[peer for peer in peers if peer.has_route or is_public],
        buckets=config.bucket,
        relay=config.relay,
        has_run=ticket is None,
    )


def _print_findings(findings: list[Finding]) -> None:
    table = Table(show_header=False, box=None, padding=(0, 1))
    table.add_column(no_wrap=True)
    table.add_column(max_width=20, overflow="fold", style="bold")  # A bucket's URL must not hide the text.
    table.add_column(overflow="fold")
    for finding in findings:
        text = escape_name(finding.message)
        if finding.hint:
            text += f"\n{escape_name(finding.hint)}"
        state = Text(finding.state, style=STATE_COLORS[finding.state])
        table.add_row(state, Text(escape_name(finding.name)), Text(text))
    Console().print(table)
