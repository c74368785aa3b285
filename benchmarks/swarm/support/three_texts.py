"""Train `nano` with three volunteers on code, a dictionary and prose, in an emulation or with real processes."""

from __future__ import annotations

import os
import signal
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch

from benchmarks.common.corpora import WikiText
from benchmarks.common.datasets import InMemoryDataset
from benchmarks.model.support.processes import LOCAL, create_run
from benchmarks.swarm.support.emulation import LATENCY_STEPS, Swarm, make_members
from benchmarks.swarm.support.tasks import Floats, Task, initialize_on_text
from benchmarks.swarm.support.together import start_together
from spikemesh.lm.data import TokenizedText, take_eval_sequences
from spikemesh.lm.family import Family
from spikemesh.lm.presets import load_preset
from spikemesh.lm.registry import read_family
from spikemesh.lm.train import evaluate_loss
from spikemesh.lm.train.evaluation import load_on_cpu
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

OVERRIDES = {"train.budget_tokens": 3 * 24 * load_preset("nano").train.round_tokens}
PRESET = load_preset("nano", OVERRIDES)
TRAIN_BYTES = 4_000_000
HELD_OUT_BYTES = 49_152
MAX_STOP_S = 0.2
MIN_RUN_S = 0.05


class ThreeTexts:
    """The training and held-out text of the three sources. The first volunteer has the code, and may be slow."""

    def __init__(self, wikitext: Path) -> None:
        torch.set_num_threads(1)
        keep_freed_memory()
        prose = InMemoryDataset(WikiText(wikitext).read("train"), WikiText(wikitext).read("valid"))
        self._corpora = [InMemoryDataset.standard_library(), InMemoryDataset.dictionary(), prose]
        self._sources = [np.array(corpus.train_text[:TRAIN_BYTES]) for corpus in self._corpora]
        thirds = [np.array_split(source, 3) for source in self._sources]
        self._mixed = [np.concatenate(parts) for parts in zip(*thirds, strict=True)]

    def emulate(self, *, is_mixed: bool, slowdown: float) -> float:
        """Return the final loss of an emulated swarm."""
        family, theta0 = initialize_on_text(PRESET, self._mixed[0])
        task = Task(family, theta0, self._corpora[0], PRESET.train, PRESET.outer)
        texts = self._mixed if is_mixed else self._sources
        workers = [task.make_worker(text, index) for index, text in enumerate(texts)]
        volunteers = make_members(workers, PRESET.train.inner_steps)
        volunteers[0].step_duration *= slowdown
        swarm = Swarm(task.theta0, volunteers, latency=LATENCY_STEPS)
        swarm.run(PRESET.train)
        return self._score(family, swarm.theta)

    def run_processes(self, slowdown: float) -> tuple[float, list[int]]:
        """Return the final loss of three `spikemesh join` processes, and each one's number of updates."""
        with tempfile.TemporaryDirectory() as temp_dir:
            root = Path(temp_dir)
            (root / "mixed.txt").write_bytes(self._mixed[0].tobytes())
            volunteers = []
            for index, source in enumerate(self._sources):
                path = root / f"text{index}.txt"
                path.write_bytes(source.tobytes())
                options = [*LOCAL, "--data", str(path), "--seed", str(index)]
                volunteers.append(NodeProcess(RunFolder(root / f"volunteer{index}"), options))
            create_run(volunteers[0].folder.path, "nano", OVERRIDES, "--data", str(root / "mixed.txt"))
            with LocalSwarm(volunteers):
                start_together(volunteers)
                _slow_down_until_done(volunteers, slowdown)
            merged = read_merged_weights(volunteers[0].folder.path)
            family = read_family(volunteers[0].folder.read_genesis())
            return self._score(family, merged.theta), sorted(merged.records.counts.values())

    def _score(self, family: Family, theta: Floats) -> float:
        """Return the mean held-out loss on the three sources, in bits per byte."""
        model = load_on_cpu(family, theta)
        seq_len = PRESET.train.seq_len
        losses = []
        for corpus in self._corpora:
            text = TokenizedText(corpus.held_out_text, family.tokenizer)
            num_sequences = HELD_OUT_BYTES // text.estimate_bytes(seq_len)
            rows = take_eval_sequences(text, num_sequences=num_sequences, seq_len=seq_len)
            losses.append(nats_to_bits(evaluate_loss(model, rows)))
        return statistics.mean(losses)


def _slow_down_until_done(volunteers: Sequence[NodeProcess], slowdown: float) -> None:
    """Until all have finished, stop the first volunteer's process whenever it is ahead of its share of steps."""
    pid = volunteers[0].pid
    assert pid is not None
    while not have_converged(nodes := [volunteer.statistics() for volunteer in volunteers]):
        for volunteer in volunteers:
            volunteer.check()
        workers = [node.worker for node in nodes if node is not None and node.worker is not None]
        is_training = len(workers) == len(nodes) and all(worker.state == "training" for worker in workers)
        if is_training and slowdown * workers[0].step > statistics.mean(worker.step for worker in workers[1:]):
            os.kill(pid, signal.SIGSTOP)
            time.sleep(MAX_STOP_S)
            os.kill(pid, signal.SIGCONT)
        time.sleep(MIN_RUN_S)
