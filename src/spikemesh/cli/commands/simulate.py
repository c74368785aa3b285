"""`spikemesh simulate`: run a failure scenario on a simulated swarm."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterator
from typing import Annotated

import msgspec
import typer
from rich import print as show
from rich.table import Table

from spikemesh.cli.arguments import usage_errors
from spikemesh.cli.options import JSON_OPTION, MAX_SEED
from spikemesh.display.progress import show_progress

MAX_NODES = 100_000
"""The limit for `--nodes`. More nodes would take days or run out of memory."""


def simulate(
    scenario: Annotated[str, typer.Option(help="Scenario to run. See --list.")] = "chaos",
    nodes: Annotated[
        int | None, typer.Option(max=MAX_NODES, help="Number of nodes. Default: depends on the scenario.")
    ] = None,
    seed: Annotated[
        int, typer.Option(min=0, max=MAX_SEED, help="Random seed. The same seed reproduces a simulation exactly.")
    ] = 0,
    as_json: Annotated[bool, JSON_OPTION] = False,
    as_list: Annotated[bool, typer.Option("--list", help="List the scenarios and exit.")] = False,
) -> None:
    """Simulate many nodes under crashes and network faults.

    This runs the real node code, for up to thousands of nodes, on a virtual clock and a simulated network. It checks
    that no published weight update is lost or applied twice, and that all surviving nodes end in the same state.

    \b
    Examples:
      spikemesh simulate --list
      spikemesh simulate --scenario chaos --nodes 100
    """
    from spikemesh.sim import SCENARIOS
    from spikemesh.sim import simulate as run

    if as_list:
        _print_scenarios({name: (entry.num_nodes, entry.description) for name, entry in SCENARIOS.items()}, as_json)
        return
    with usage_errors(), _suppress_warnings(), show_progress(hidden=as_json) as progress:
        progress.begin(f"simulating {scenario}", 0)
        outcome = run(scenario, num_nodes=nodes, seed=seed)
    summary = msgspec.to_builtins(outcome)
    if as_json:
        print(msgspec.json.encode(summary).decode())
        return
    details = summary.pop("metrics")
    table = Table(show_header=False, box=None)
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold")
    for name, value in {**summary, **details}.items():
        label = re.sub(r"_s$", " time (s)", name.removeprefix("num_")).replace("_", " ")
        table.add_row(label, f"{value:.1f}" if isinstance(value, float) else str(value))
    show(table)
    print("All live nodes have the same weights and have applied every published update exactly once.")


@contextlib.contextmanager
def _suppress_warnings() -> Iterator[None]:
    """Hide the nodes' warnings about network failures, which the scenario causes on purpose."""
    log = logging.getLogger("spikemesh")
    old_level = log.level
    log.setLevel(logging.ERROR)
    try:
        yield
    finally:
        log.setLevel(old_level)


def _print_scenarios(scenarios: dict[str, tuple[int, str]], as_json: bool) -> None:
    if as_json:
        listing = {name: {"nodes": num_nodes, "description": text} for name, (num_nodes, text) in scenarios.items()}
        print(msgspec.json.encode(listing).decode())
        return
    table = Table("scenario", "nodes", "description")
    for name, (num_nodes, text) in scenarios.items():
        table.add_row(name, str(num_nodes), text)
    show(table)
