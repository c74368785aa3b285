"""Check the emulator: train a public run with real processes and default options, and then emulate the same run."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts.processes import (
    HANG_S,
    POLL_S,
    make_paused_guest,
    make_sealer,
    read_statistics,
    run_command,
)
from benchmarks.swarm.speedup_parts.runs import PRIVATE_BYTES, Lab
from benchmarks.swarm.support.emulation import Swarm, Volunteer, make_key, make_sealers
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.loading import read_model_config
from spikemesh.lm.model import SpikingLM
from spikemesh.lm.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors, read_merged_weights
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import write_pause
from spikemesh.ui.demo.processes import LocalSwarm, have_converged
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.units import nats_to_bits

PRESET = "nano"
NUM_GUESTS = 6
NUM_SEALERS = 3
BUDGET_TOKENS = 1_000_000
DELAY_ROUNDS = 0.25
MAX_DIFFERENCE_BPB = 0.03


def measure_processes(report: Report, _lab: Lab) -> None:
    torch.set_num_threads(1)
    dictionary = InMemoryDataset.dictionary()
    text = bytes(dictionary.train_text)
    corpus = InMemoryDataset([text[:-PRIVATE_BYTES]], dictionary.held_out)
    with tempfile.TemporaryDirectory(prefix="speedup-") as root:
        data = Path(root) / "train.txt"
        data.write_bytes(corpus.train[0])
        folder, guests = _train_processes(Path(root), data)
        merged = read_merged_weights(folder.path)
        genesis = folder.read_genesis()
        theta0 = read_initial_tensors(folder.path, genesis, [INITIAL_WEIGHTS_KEY])[INITIAL_WEIGHTS_KEY]
        model = SpikingLM.from_flat(read_model_config(genesis), theta0)

    # This machine's speed has decided the steps per round, so the emulation takes their mean from the real run.
    _, config, outer_config = load_preset(PRESET, {"train.budget_tokens": BUDGET_TOKENS})
    num_used = sum(stats.guest.num_credited_updates for stats in guests)
    round_steps = round(merged.records.num_tokens / num_used / (config.batch_size * config.seq_len))
    task = Task(model, corpus, config.replace(inner_steps=round_steps), outer_config)
    report.begin("the emulation")
    emulated = nats_to_bits(task.compute_loss(_emulate(task, ConcatenatedText([text[-PRIVATE_BYTES:]]))))
    real = nats_to_bits(task.compute_loss(merged.theta))

    note = f"{NUM_GUESTS} guests of `{PRESET}` and {NUM_SEALERS} sealers, with {round_steps} steps per update"
    report.record("real.loss", real, "bits per byte", note=note)
    report.record("emulated.loss", emulated, "bits per byte", note="from the same initial weights")
    report.at_most("difference", abs(real - emulated), "bits per byte", target=MAX_DIFFERENCE_BPB, note="")
    num_submitted = sum(stats.guest.num_submitted for stats in guests)
    note = f"of {num_submitted} updates, including those that came after the budget was spent"
    report.record("real.used", 100 * num_used / num_submitted, "%", note=note)


def _emulate(task: Task, private_text: ConcatenatedText) -> Floats:
    sealers = make_sealers(task, task.make_pooling_model(private_text), NUM_SEALERS)
    guests = [
        Volunteer(key=make_key(index), worker=worker, sealer=sealers[index % NUM_SEALERS])
        for index, worker in enumerate(task.make_workers(NUM_GUESTS))
    ]
    swarm = Swarm(task.theta0, guests, sealers, latency=DELAY_ROUNDS * task.train_config.inner_steps)
    swarm.run(task.train_config)
    return swarm.theta


def _train_processes(root: Path, data: Path) -> tuple[RunFolder, Sequence[NodeStatistics]]:
    """Spend the budget with guests that start together. Return a guest's folder, and the statistics of all guests."""
    founder, *others = [make_sealer(root / f"sealer{index}", "--data", str(data)) for index in range(NUM_SEALERS)]
    guests = [make_paused_guest(root / f"guest{index}", "--data", str(data)) for index in range(NUM_GUESTS)]
    run_command("init", founder.folder.path, "--preset", PRESET, "--public", "--tokens", BUDGET_TOKENS, "--data", data)

    with LocalSwarm([*guests, *others, founder]) as swarm:

        def wait_until(condition: Callable[[list[NodeStatistics]], bool]) -> None:
            deadline_s = time.monotonic() + HANG_S
            while not (all(node.statistics() for node in swarm) and condition([*map(read_statistics, guests)])):
                if time.monotonic() > deadline_s:
                    raise TimeoutError(f"the run in {root} has stopped making progress")
                for node in swarm:
                    node.check()
                time.sleep(POLL_S)

        founder.start(str(founder.folder.path))
        public_ticket = founder.wait_for_ticket()
        for sealer in others:
            invite = run_command("admin invite", founder.folder.path, sealer.folder.path.name, "--json")
            sealer.start(json.loads(invite)["ticket"])
        for guest in guests:
            guest.start(public_ticket)
        wait_until(lambda _: True)
        for sealer in others:
            run_command("admin sealer", founder.folder.path, read_statistics(sealer).id, "--yes")
        wait_until(lambda stats: all(len(node.sealers) == NUM_SEALERS and node.worker is not None for node in stats))
        for guest in guests:
            write_pause(guest.folder.path, None)
        wait_until(lambda stats: have_converged([*stats]))
        return guests[0].folder, [read_statistics(guest) for guest in guests]
