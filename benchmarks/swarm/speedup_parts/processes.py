"""Check the emulator: train a public run with real processes and default options, and then emulate the same run.

The emulator has no network and no timers, so it takes the steps per round and the delay of the aggregates from the real
run.
"""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path
from typing import NamedTuple

import torch

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report
from benchmarks.swarm.speedup_parts.runs import PRIVATE_BYTES, Lab
from benchmarks.swarm.support.emulation import Swarm, Volunteer, make_aggregators, make_key
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.presets import load_preset
from spikemesh.lm.registry import read_family
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors, read_merged_weights
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.units import nats_to_bits
from testbed.volunteers.public_run import (
    find_preferred_aggregator,
    make_aggregator,
    make_paused_guest,
    read_statistics,
    run_command,
    start_together,
    wait_until,
)

PRESET = "nano"
NUM_GUESTS = 6
NUM_AGGREGATORS = 3
BUDGET_TOKENS = 1_000_000
MAX_DIFFERENCE_BPB = 0.03


class RealRun(NamedTuple):
    """What the emulation and the report need to know about the real run.

    Attributes:
        folder: The folder of one guest.
        delay: The mean delay of the aggregates, in rounds.
        aggregator_indices: Which aggregator each guest has used.
    """

    folder: RunFolder
    num_submitted: int
    num_used: int
    delay: float
    aggregator_indices: list[int]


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
        genesis = folder.read_genesis()
        theta0 = read_initial_tensors(folder.path, genesis, [INITIAL_WEIGHTS_KEY])[INITIAL_WEIGHTS_KEY]
        family = read_family(genesis)

    _, config, outer_config = load_preset(PRESET, {"train.budget_tokens": BUDGET_TOKENS})
    round_steps = round(merged.records.num_tokens / run.num_used / (config.batch_size * config.seq_len))
    task = Task(family, theta0, corpus, config.replace(inner_steps=round_steps), outer_config)
    report.begin("the emulation")
    emulated = nats_to_bits(task.compute_loss(_emulate(run, task, private_text)))
    real = nats_to_bits(task.compute_loss(merged.theta))

    note = f"{NUM_GUESTS} guests of `{PRESET}` and {NUM_AGGREGATORS} aggregators, with {round_steps} steps per update"
    report.record("real.loss", real, "bits per byte", note=note)
    report.record("emulated.loss", emulated, "bits per byte", note="from the same initial weights")
    report.at_most("difference", abs(real - emulated), "bits per byte", target=MAX_DIFFERENCE_BPB, note="")
    note = "from the end of a round until the guest has merged the aggregate with its update"
    report.record("real.delay", run.delay, "rounds", note=note)
    note = f"of {run.num_submitted} updates, including those that came after the budget was spent"
    report.record("real.used", 100 * run.num_used / run.num_submitted, "%", note=note)


def _emulate(run: RealRun, task: Task, private_text: ConcatenatedText) -> Floats:
    aggregators = make_aggregators(task, task.make_screening_model(private_text), NUM_AGGREGATORS)
    guests = []
    for index, worker in enumerate(task.make_workers(NUM_GUESTS)):
        guests.append(
            Volunteer(key=make_key(index), worker=worker, aggregator=aggregators[run.aggregator_indices[index]])
        )
    swarm = Swarm(task.theta0, guests, aggregators, latency=run.delay * task.train_config.inner_steps)
    swarm.run(task.train_config)
    return swarm.theta


def _train_processes(root: Path, data: Path) -> RealRun:
    """Spend the budget with guests that start together."""
    aggregators = [
        make_aggregator(root / f"aggregator{index}", "--data", str(data)) for index in range(NUM_AGGREGATORS)
    ]
    guests = [_make_timed_guest(root / f"guest{index}", data) for index in range(NUM_GUESTS)]
    path = aggregators[0].folder.path
    run_command("init", path, "--preset", PRESET, "--public", "--tokens", BUDGET_TOKENS, "--data", data)

    with LocalSwarm([*guests, *reversed(aggregators)]) as swarm:
        start_together(swarm, aggregators, guests)
        wait_until(swarm, guests, lambda stats: have_converged([*stats]))
        totals = [read_statistics(guest).guest for guest in guests]
        return RealRun(
            folder=guests[0].folder,
            num_submitted=sum(total.num_submitted for total in totals),
            num_used=sum(total.num_credited_updates for total in totals),
            # No update is on its way during the first round.
            delay=statistics.mean(delay for guest in guests for delay in _read_delays(guest)[1:]),
            aggregator_indices=[aggregators.index(find_preferred_aggregator(guest, aggregators)) for guest in guests],
        )


def _make_timed_guest(path: Path, data: Path) -> NodeProcess:
    script = Path(__file__).with_name("timed_guest.py")
    return make_paused_guest(path, "--data", str(data), program=("-P", str(script), f"{path}.delays"))


def _read_delays(guest: NodeProcess) -> list[float]:
    return [float(line) for line in Path(f"{guest.folder.path}.delays").read_text().split()]
