"""Check the emulator: train a public run with real processes and default options, and then emulate the same run.

Each node has its own network namespace and a home link, so this needs root. The aggregator has one core, and the guests
share another. The emulator has no network and no timers, so it takes the steps per round, the first fragment
and the delay of the aggregates from the real run.
"""

from __future__ import annotations

import os
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import torch

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts.one_pc import GUEST_LINKS
from benchmarks.swarm.speedup_parts.runs import PRIVATE_BYTES, Lab
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.emulation.nodes import Volunteer
from spikemesh.lm.emulation.swarm import Swarm, make_aggregators, make_key
from spikemesh.lm.presets import load_preset
from spikemesh.lm.registry import read_family
from spikemesh.run.config.link import HOME_LINK, Link
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors, read_merged_weights
from spikemesh.swarm.crdt import Update
from spikemesh.swarm.crdt.aggregates import compute_round_s
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.units import nats_to_bits
from testbed import MID_PRESET
from testbed.network.lab import PUBLIC_PORT
from testbed.network.lab import Lab as Network
from testbed.volunteers.public_run import (
    create_key,
    make_aggregator,
    make_paused_guest,
    read_statistics,
    run_command,
    start_together,
    wait_until,
)

OVERRIDES = {"model.d_ff": 1408, "train.batch_size": 2, "train.seq_len": 64, "train.budget_tokens": 300_000}
"""This has 10 M parameters, and steps so small that six guests on one core each take several per fragment."""

NUM_GUESTS = 6
ONE_WAY_LATENCY_S = 0.025

MAX_DELAY = 0.35
MAX_DIFFERENCE_BPB = 0.03


class RealRun(NamedTuple):
    """What the emulation and the report need to know about the real run.

    Attributes:
        folder: The folder of one guest.
        delay: The mean delay of the aggregates, in rounds.
    """

    folder: RunFolder
    num_submitted: int
    num_used: int
    delay: float


def measure_processes(report: Report, _lab: Lab) -> None:
    torch.set_num_threads(1)
    dictionary = InMemoryDataset.dictionary()
    text = bytes(dictionary.train_text)
    corpus = InMemoryDataset([text[:-PRIVATE_BYTES]], dictionary.held_out)
    private_text = ConcatenatedText([text[-PRIVATE_BYTES:]])
    with tempfile.TemporaryDirectory(prefix="speedup-") as root:
        data = Path(root) / "train.txt"
        data.write_bytes(corpus.train[0])
        run = _train_processes(Path(root), data)
        folder = run.folder
        merged = read_merged_weights(folder.path)
        aggregates = [record.body for record in merged.records.iter_newest(len(merged.records))]
        genesis = folder.read_genesis()
        theta0 = read_initial_tensors(folder.path, genesis, [INITIAL_WEIGHTS_KEY])[INITIAL_WEIGHTS_KEY]
        family = read_family(genesis)

    _, config, outer_config = load_preset(MID_PRESET, OVERRIDES)
    round_steps = round(_find_round_tokens(aggregates) / (config.batch_size * config.seq_len))
    task = Task(family, theta0, corpus, config.replace(inner_steps=round_steps), outer_config)
    report.begin("the emulation")
    theta = _emulate(run, task, private_text, genesis.num_fragments, first_fragment=aggregates[-1].fragment)
    emulated = nats_to_bits(task.compute_loss(theta))
    real = nats_to_bits(task.compute_loss(merged.theta))

    report.record(
        "real.parameters", genesis.num_coordinates, "parameters", note=f"in {genesis.num_fragments} fragments"
    )
    report.record("real.round", compute_round_s(merged.records.roster), "s", note=f"with {round_steps} steps per guest")
    note = f"{NUM_GUESTS} guests and one aggregator"
    report.record("real.loss", real, "bits per byte", note=note)
    report.record("emulated.loss", emulated, "bits per byte", note="from the same initial weights")
    report.at_most("difference", abs(real - emulated), "bits per byte", target=MAX_DIFFERENCE_BPB, note="")
    note = "from when a guest sends a fragment until it has merged the aggregate with it"
    report.at_most("real.delay", run.delay, "rounds", target=MAX_DELAY, note=note)
    note = f"of {run.num_submitted} updates, including those that came after the budget was spent"
    report.record("real.used", 100 * run.num_used / run.num_submitted, "%", note=note)


def _find_round_tokens(aggregates: Sequence[Update]) -> float:
    """Return the tokens of a guest's typical round. A mean would count the first two, which are incomplete."""
    return statistics.median(entry.num_tokens for each in aggregates for entry in each.aggregate if entry.num_updates)


def _emulate(
    run: RealRun, task: Task, private_text: ConcatenatedText, num_fragments: int, first_fragment: int
) -> Floats:
    model = task.make_screening_model(private_text, num_fragments)
    aggregators = make_aggregators(task, model, 1, num_fragments)
    aggregators[0].open_index = first_fragment
    guests = []
    for index, worker in enumerate(task.make_workers(NUM_GUESTS)):
        guests.append(Volunteer(key=make_key(index), worker=worker, aggregator=aggregators[0]))
    swarm = Swarm(task.theta0, guests, aggregators, latency=run.delay * task.train_config.inner_steps)
    swarm.run(task.train_config)
    return swarm.theta


def _train_processes(root: Path, data: Path) -> RealRun:
    """Spend the budget with guests that start together."""
    aggregator_core, guests_core, *_ = sorted(os.sched_getaffinity(0))
    with Network() as network:
        prefix, options = _add_host(network, "aggregator", HOME_LINK, aggregator_core)
        aggregator = make_aggregator(root / "aggregator", "--data", str(data), *options, prefix=prefix)
        guests = []
        for index in range(NUM_GUESTS):
            path = root / f"guest{index}"
            prefix, options = _add_host(network, path.name, GUEST_LINKS[index % len(GUEST_LINKS)], guests_core)
            program = ("-P", str(Path(__file__).with_name("timed_guest.py")), f"{path}.delays")
            guests.append(make_paused_guest(path, "--data", str(data), *options, program=program, prefix=prefix))
        network.set_faults(delay_s=ONE_WAY_LATENCY_S)

        settings = [f"--set={name}={value}" for name, value in OVERRIDES.items()]
        run_command("init", aggregator.folder.path, "--preset", MID_PRESET, "--public", "--data", data, *settings)
        for guest in guests:
            path = guest.folder.path
            run_command("admin invite", aggregator.folder.path, path.name, "--guest", create_key(path))
        return _spend_budget(aggregator, guests)


def _add_host(network: Network, name: str, link: Link, core: int) -> tuple[list[str], list[str]]:
    """Return the command that runs a node on a new host, and the node's options there."""
    host = network.host(name)
    network.limit_link(host, link.download_mbit, link.upload_mbit)
    return [*host.prefix, "taskset", "--cpu-list", str(core)], ["--bind", f"{host.public}:{PUBLIC_PORT}"]


def _spend_budget(aggregator: NodeProcess, guests: list[NodeProcess]) -> RealRun:
    with LocalSwarm([*guests, aggregator]) as swarm:
        start_together(swarm, [aggregator], guests)
        wait_until(swarm, guests, lambda stats: have_converged([*stats]))
        totals = [read_statistics(guest).guest for guest in guests]
        return RealRun(
            folder=guests[0].folder,
            num_submitted=sum(total.num_submitted for total in totals),
            num_used=sum(total.num_credited_updates for total in totals),
            # The first round has fewer fragments on their way.
            delay=statistics.mean(delay for guest in guests for delay in _read_delays(guest)[1:]),
        )


def _read_delays(guest: NodeProcess) -> list[float]:
    return [float(line) for line in Path(f"{guest.folder.path}.delays").read_text().split()]
