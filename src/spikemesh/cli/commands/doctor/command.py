"""`spikemesh doctor`: look at everything that a join needs, and say it line by line."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from spikemesh.cli.commands.doctor import machine
from spikemesh.cli.commands.doctor.finding import Finding
from spikemesh.cli.options import checked
from spikemesh.cli.render.text import shown
from spikemesh.crdt import Genesis
from spikemesh.errors import TicketError
from spikemesh.memory import available_bytes
from spikemesh.run.config.parsing import as_folder, check_bind, check_relay
from spikemesh.run.folder import RunFolder

if TYPE_CHECKING:
    from spikemesh.cli.commands.doctor.network import Asked

MARKS = {"ok": ("ok", "green"), "note": ("note", "yellow"), "wrong": ("wrong", "red")}


def doctor(
    run: Annotated[
        str | None, typer.Argument(help="A node's folder or a ticket; without it, the machine only.")
    ] = None,
    folder: Annotated[
        Path | None, typer.Option(file_okay=False, help="With a ticket: where your node will live.")
    ] = None,
    bind: Annotated[
        str | None, typer.Option(help="ip:port that the node listens on.", show_default="what the folder was told")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="For programs.")] = False,
) -> None:
    """Say what keeps this machine from taking part.

    It looks at network, disk, clock, version and memory, and says what to do.
    """
    findings = list(_look(run, folder, bind and checked(check_bind, bind, "--bind")))
    wrong = [finding for finding in findings if finding.state == "wrong"]
    if as_json:
        print(msgspec.json.encode({"ok": not wrong, "findings": findings}).decode())
    else:
        _print(findings)
    raise typer.Exit(wrong[0].code if wrong else 0)


def _look(run: str | None, folder: Path | None, bind: str | None) -> Iterator[Finding]:
    from spikemesh.cli.commands.doctor.network import look
    from spikemesh.kernels import instruction_set

    wall_s, steady_s = time.time(), time.monotonic()
    place, asked = _subject(run, folder)
    yield machine.version()
    yield machine.kernels(instruction_set)
    num_coordinates = None
    if place.has_genesis:
        genesis = machine.genesis(place)
        if isinstance(genesis, Genesis):
            num_coordinates = genesis.num_coordinates
        else:
            yield genesis
        yield machine.store(place, genesis if isinstance(genesis, Genesis) else None)
        yield from machine.numbers(place)
        yield from machine.text(place)
    yield machine.memory(available_bytes(), num_coordinates)
    yield from machine.disk(place.path, num_coordinates)
    yield from asyncio.run(
        look(bind or place.settings().bind, asked, last_port=place.last_port(), is_running=place.is_running)
    )
    jumped_s = (time.time() - wall_s) - (time.monotonic() - steady_s)
    yield machine.clock(place.path, time.time(), jumped_s)


def _subject(run: str | None, folder: Path | None) -> tuple[RunFolder, Asked]:
    """Where the node lives, and whom it would ask."""
    from spikemesh.cli.commands.doctor.network import Asked
    from spikemesh.codec import decode_ticket
    from spikemesh.node import address_of

    if run is None:
        return RunFolder(folder or Path()), Asked(run_id=None)
    if (path := as_folder(run)) is not None:
        place = RunFolder.existing(path)
        settings = place.settings()
        return place, Asked(
            run_id=_run_id(place),
            peers=place.peers(),
            buckets=settings.bucket,
            relay_url=settings.relay or None,
            may_go_alone=True,
        )
    run_id, peer, named = decode_ticket(run)
    place = RunFolder(folder or Path("runs") / run_id.hex()[:12])
    if place.has_genesis and _run_id(place) not in (None, run_id):
        raise TicketError(f"{place.path} belongs to another run than this ticket. Choose another --folder.")
    settings = place.settings()
    buckets = tuple(dict.fromkeys((*settings.bucket, *named)))
    relay_url = check_relay(peer.relay_url) or settings.relay or None
    return place, Asked(run_id=run_id, peers=(address_of(peer),), buckets=buckets, relay_url=relay_url)


def _run_id(place: RunFolder) -> bytes | None:
    """None if the genesis is damaged, which is a finding of its own."""
    return None if isinstance(machine.genesis(place), Finding) else place.run_id()


def _print(findings: list[Finding]) -> None:
    table = Table(show_header=False, box=None, padding=(0, 1))
    table.add_column(no_wrap=True)
    table.add_column(no_wrap=True, style="bold")
    table.add_column(overflow="fold")
    for finding in findings:
        mark, colour = MARKS[finding.state]
        text = shown(finding.seen) + (f"\n{shown(finding.advice)}" if finding.advice else "")
        table.add_row(Text(mark, style=colour), Text(shown(finding.name)), Text(text))
    Console().print(table)
