"""`spikemesh status`: what a node said last about itself, and whether it still runs."""

from __future__ import annotations

import shutil
import textwrap
import time
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from spikemesh.cli.render.text import counted, shown, some
from spikemesh.cli.streams import can_say
from spikemesh.errors import TicketError
from spikemesh.files.lock import is_locked
from spikemesh.node.statistics import NodeStatistics, PeerStatistics, Setback, TextStatistics
from spikemesh.report.formatting import percent_text, sparkline
from spikemesh.run.config.parsing import typed
from spikemesh.run.monitor.status import read_statistics, span_text
from spikemesh.run.pause import read_pause

NAME_COLUMNS = 15
"""So that 64 hex digits beside a name fit into 80 columns."""

LATE_S = 60.0
"""A node that runs says how it is twice a second."""

AUTHORS, PEERS = 5, 8
"""Shown to people; programs get more."""


def status(
    folder: Annotated[Path, typer.Argument(help="The node's folder.")],
    as_json: Annotated[bool, typer.Option("--json", help="For programs.")] = False,
) -> None:
    """Show a node's run, peers, progress and traffic."""
    statistics, is_running = read_statistics(folder), is_locked(folder)
    if statistics is None:
        from spikemesh.run.folder import RunFolder  # takes a while, and knows what is wrong with a folder

        RunFolder.existing(folder)
        if is_running:
            raise TicketError(f"the node in {folder} starts for the first time and has nothing to say yet. Try again.")
        raise TicketError(f"the node in {folder} has not run yet. Start it with `spikemesh join {typed(folder)}`.")
    silent_s = time.time() - statistics.time_s
    if as_json:
        told = {"is_running": is_running, "silent_s": round(silent_s, 1), **msgspec.to_builtins(statistics)}
        print(msgspec.json.encode(told).decode())
        return
    print(f"{shown(folder)}: {state(is_running=is_running, silent_s=silent_s)}")
    for name, text in _rows(folder, statistics, is_running=is_running, silent_s=silent_s):
        print(_row(name, text))


def state(*, is_running: bool, silent_s: float) -> str:
    """From the lock and the clock, whatever the node said last."""
    if silent_s < -LATE_S:
        when = f"{span_text(-silent_s)} from now, by this machine's clock: is it right?"
    else:
        when = f"{span_text(silent_s)} ago"
    if not is_running:
        return f"stopped, last seen {when}"
    return "running" if abs(silent_s) < LATE_S else f"running, but what it said last is of {when}"


def _row(name: str, text: str) -> str:
    columns = max(40, shutil.get_terminal_size().columns) - NAME_COLUMNS
    lines = [part for line in text.split("\n") for part in textwrap.wrap(shown(line), columns) or [""]]
    besides = [name, *[""] * (len(lines) - 1)]
    return "\n".join(f"{beside:<{NAME_COLUMNS}}{line}" for beside, line in zip(besides, lines, strict=True))


def _rows(folder: Path, s: NodeStatistics, *, is_running: bool, silent_s: float) -> Iterator[tuple[str, str]]:
    names = {peer.id: f"{peer.id[:10]} {peer.name}".strip() for peer in s.peers} | {s.id: "you"}
    yield "run", f"{s.run_name}\n{s.run_id}"
    yield "node", s.id
    yield "digest", s.digest
    yield "contributions", f"{s.num_contributions} by {counted(s.num_authors, 'author')}, {s.num_own} own{_origin(s)}"
    if s.authors:
        shares = {author.id: percent_text(author.num_contributions / s.num_contributions, 0) for author in s.authors}
        yield "", ", ".join(f"{names.get(id, id[:10])} {share}" for id, share in islice(shares.items(), AUTHORS))
    yield "peers", f"{s.num_peers} answer, {s.num_diverged} disagree, {s.num_refused} records refused"
    for peer in s.peers[:PEERS]:
        yield "", _peer(peer, names[peer.id], silent_s)
    yield from _wrong(folder, s)
    if is_running and s.relay_gone:
        yield "relay", f"{s.relay_gone} does not answer: who cannot dial you cannot reach you"
    most = f" (at most {s.max_mbit:g} Mbit/s)" if s.max_mbit else ""
    yield "traffic", f"{s.sent_bytes / 1e6:.2f} MB sent{most}, {s.received_bytes / 1e6:.2f} MB received"
    yield "disk, memory", f"{s.stored_bytes / 1e6:.1f} MB of blobs, {s.peak_rss_bytes / 1e6:.0f} MB at most"
    for b in s.buckets:
        yield "bucket", f"{b.url}: {b.num_put} records put, {b.num_taken} taken{f'; {b.problem}' if b.problem else ''}"
    yield from _training(folder, s, is_running=is_running)
    if is_running and s.leaves_s is not None:
        yield "leaves", f"in {span_text(s.leaves_s - silent_s)}, as it was told (--for)"


def _peer(peer: PeerStatistics, name: str, silent_s: float) -> str:
    if peer.behind is None:
        held = "held others"
    else:
        held = f"lacked {counted(peer.behind, 'record')}" if peer.behind else "held all"
    return f"{name}, {peer.software or 'unknown version'}: {span_text(peer.silent_s + silent_s)} ago {held}"


def _training(folder: Path, s: NodeStatistics, *, is_running: bool) -> Iterator[tuple[str, str]]:
    if (pause := read_pause(folder, time.time())) is not None:
        yield "paused", f"{pause.text(time.time())}; spikemesh resume {typed(folder)} goes on"
    elif is_running and s.volunteer and s.volunteer.paused:
        yield "paused", s.volunteer.paused
    if (v := s.volunteer) is not None:
        pace = f", {v.tokens_per_s:.0f} tokens/s" if is_running and v.state == "training" else ""
        loss = "" if v.loss is None else f", loss {v.loss:.3f} nats per byte"
        doing = f"{v.state}, " if is_running or v.state == "done" else ""
        yield "training", f"{doing}round {v.round} of {v.num_rounds}{pace}{loss}"
    if s.text is not None and s.text.num_steps:
        yield "text", _text(s.text)
        if losses := [one.loss for one in s.text.losses]:
            curve = f"\n{line}" if can_say(line := sparkline(losses)) else ""
            yield "merged model", f"{losses[-1]:.3f} nats per byte on held-out text, {losses[0]:.3f} at first{curve}"
    if v is not None:
        for setback in v.setbacks:
            yield "got worse", _setback(setback)
    model = folder / "model.safetensors"
    if model.is_file():
        yield "model", f"{model}, of {span_text(time.time() - model.stat().st_mtime)} ago"
    if v is not None and v.state == "done":
        words = f"generate {folder}", f"export {folder} -o model.safetensors", f"init NEW --from {folder}"
        yield "what now", "\n".join(f"spikemesh {line}" for line in words)


def _text(text: TextStatistics) -> str:
    index, _, number = text.share.partition("/")
    share = "" if number == "1" else f", share {index} of {number}"
    where = f"{text.num_bytes / 1e6:.2f} MB of {text.data or 'the standard library'}{share}"
    times = f"{text.num_tokens / text.num_bytes:.1f} times on average"
    return f"{where}: {percent_text(text.covered, 0)} read in {counted(text.num_steps, 'step')}, {times}"


def _wrong(folder: Path, s: NodeStatistics) -> Iterator[tuple[str, str]]:
    """What keeps contributions from counting."""
    if s.signed_elsewhere:
        yield (
            "trains no more",
            "somebody else signs with this node's key: a copy of the folder runs, or this one came back from a backup. "
            f"To train again, stop it and run spikemesh identity new {folder}",
        )
    if s.own_hidden:
        yield "do not count", "\n".join(s.own_hidden)
    if s.waiting:
        yield "waiting", f"for deltas of {_short(s.waiting)}: nobody who answers has them"
    if s.equivocating:
        who = counted(max(s.num_equivocating, len(s.equivocating)), "author")
        yield "signed twice", f"{who}: {_short(s.equivocating)}. What they signed twice counts nowhere"
    if s.is_full:
        yield (
            "full",
            "this run's sum holds as many contributions as it can: go on in a new run that starts from its model",
        )


def _setback(setback: Setback) -> str:
    places = (place.split(":") for place in setback.contributions)
    named = some([f"number {seq} of {author[:10]}" for author, seq in places])
    new = counted(setback.num_contributions, "new contribution")
    return f"{setback.before:.3f} -> {setback.after:.3f} nats per byte on held-out text, with {new}: {named}"


def _short(authors: tuple[str, ...]) -> str:
    return some([author[:10] for author in authors])


def _origin(s: NodeStatistics) -> str:
    return "; the first came as another node's sum" if s.is_taken_over else ""
