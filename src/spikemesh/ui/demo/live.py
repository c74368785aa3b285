"""Show the demo's nodes: as a live table on a terminal, and as a line every ten seconds otherwise.

The demo's loop polls each node's saved statistics, and passes them to `SwarmDisplay.update`. The nodes agree when their
digests are equal. A node's *credit* is the number of its tokens that count.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.ui.display.formatting import format_compact, format_log_time
from spikemesh.ui.display.progress import LINE_PERIOD_S
from spikemesh.utils.units import format_count, format_token_progress, nats_to_bits


class Row(NamedTuple):
    """One node. `statistics` is None while it is offline or starting."""

    name: str
    is_running: bool
    statistics: NodeStatistics | None


class SwarmDisplay:
    """Prints to `console`. With `live`, it redraws a table there instead of printing periodic lines."""

    def __init__(self, console: Console, live: Live | None, clock: Callable[[], float] = time.monotonic) -> None:
        self._console = console
        self._live = live
        self._clock = clock
        self._start_s = clock()
        self._next_line_s = self._start_s + LINE_PERIOD_S

    def update(self, rows: Sequence[Row]) -> None:
        if self._live is not None:
            self._live.update(Group(render_table(rows), summarize(rows)), refresh=True)
        elif self._clock() >= self._next_line_s:
            self._next_line_s = self._clock() + LINE_PERIOD_S
            self.log(summarize(rows))

    def log(self, text: str) -> None:
        self._console.out(f"{format_log_time(self._clock() - self._start_s)} {text}", highlight=False)


@contextmanager
def show_swarm() -> Iterator[SwarmDisplay]:
    """Display the nodes on stdout during the block. The last table remains visible."""
    console = Console()
    with Live(console=console, auto_refresh=False) if console.is_terminal else nullcontext() as live:
        yield SwarmDisplay(console, live)


def render_table(rows: Sequence[Row]) -> Table:
    """Render one line per node. A digest's first six hex digits are also an RGB color, so equal ones match."""
    table = Table("node", "state", "digest", "updates", "tokens/s", "credit", box=None, header_style="dim")
    for name, is_running, node in rows:
        if node is None:
            table.add_row(name, Text("starting", "yellow") if is_running else Text("offline", "red"))
            continue
        digest = Text.assemble(("■ ", f"#{node.digest[:6]}"), node.digest[:6])
        if node.worker is None:
            table.add_row(name, Text("screening", "cyan"), digest)
            continue
        speed = format_compact(node.worker.tokens_per_s)
        credit = format_compact(node.num_own_tokens)
        table.add_row(name, Text(node.worker.state, "green"), digest, str(node.worker.round), speed, credit)
    return table


def summarize(rows: Sequence[Row]) -> str:
    """Describe the run in one line, with its progress and the guests' mean training loss."""
    nodes = [row.statistics for row in rows if row.statistics]
    workers = [node.worker for node in nodes if node.worker]
    if not workers:
        return "waiting for the guests to start"
    newest = max(nodes, key=lambda node: node.num_tokens)
    parts = [format_count(len(workers), "guest"), f"round {newest.num_aggregator_rounds}"]
    parts.append(format_token_progress(newest.num_tokens, newest.budget_tokens))
    if losses := [worker.loss for worker in workers if worker.loss is not None]:
        parts.append(f"loss {nats_to_bits(sum(losses) / len(losses)):.3f} bpb")
    return " · ".join(parts)
