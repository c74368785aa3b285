"""Attacks on the audits, in which keys train on less text than they claim.

They send the signs of one gradient at the merged weights. That leaves a clearer trace of its text than honest training,
which has momentum and takes many steps.

Shape letters: A is the number of trainable parameters, S a number of sequences, and L their length.
"""

from __future__ import annotations

import numpy as np
import torch
from spikemesh.lm.assigned.batches import AssignedBatches
from spikemesh.lm.assigned.depths import find_depths

from benchmarks.swarm.public_run_parts.attackers import SCALE, Forgery
from benchmarks.swarm.support.emulation import Swarm
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.diloco.outer import ParameterVector
from spikemesh.lm.family import load_module
from spikemesh.lm.tokenizer import Tokens
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.step import Batch, DeviceModel
from spikemesh.utils.coordinates import Vector, iter_spans

MICRO_BATCH = 64


class Reader:
    """Reads the text of any key, and turns a part of it into signs."""

    def __init__(self, task: Task) -> None:
        self._task = task
        self._model = DeviceModel(
            task.family, load_module(task.family, task.theta0), DevicePlan(micro_batch=MICRO_BATCH)
        )
        self._batches: dict[bytes, AssignedBatches] = {}
        self._step = 0

    def read(self, key: bytes, steps: range) -> Tokens:
        """Return the sequences [S, L + 1] of these steps."""
        if key not in self._batches:
            self._batches[key] = AssignedBatches(self._task.assign_text(key), lambda: self._step)
        rows = []
        for step in steps:
            self._step = step
            rows.append(self._batches[key].read_batch().tokens)
        return np.concatenate(rows)

    def descend(self, theta: Vector, sequences: Tokens) -> Floats:
        """Return the signs [A] of the negative gradient on the `sequences` at `theta` [A]."""
        module = self._model.module
        ParameterVector(module).copy_(theta)
        self._model.backward(Batch(torch.from_numpy(sequences)))
        return -np.sign(ParameterVector({name: values.grad for name, values in module.named_parameters()})[:])


def take_sequences(sequences: Tokens, fraction: float, rng: np.random.Generator) -> Tokens:
    """Return this fraction of the `sequences` [S, L + 1]."""
    return rng.permutation(sequences)[: max(1, round(fraction * len(sequences)))]


def take_snippets(sequences: Tokens, fraction: float, snippet_tokens: int) -> Tokens:
    """Return evenly spaced snippets [N, snippet_tokens + 1] that hold this fraction of each sequence."""
    stride = round(snippet_tokens / fraction)
    starts = range((stride - snippet_tokens) // 2, sequences.shape[1] - snippet_tokens, stride)
    return np.concatenate([sequences[:, start : start + snippet_tokens + 1] for start in starts])


class PartialReading(Forgery):
    """Reads a `fraction` of what it claims, from the start."""

    fraction = 1 / 16

    def __init__(self, task: Task, swarm: Swarm, num_keys: int, compute: float) -> None:
        super().__init__(task, swarm, num_keys, compute)
        self.claimed_speed = compute / self.fraction
        self.reader = Reader(task)

    def count_honest_rounds(self) -> int:
        return 0

    def select(self, sequences: Tokens) -> Tokens:
        """Return the part of the `sequences` [S, L + 1] to train on."""
        return sequences

    def forge(self, index: int, steps: range) -> Floats:
        attacker = self.attackers[index]
        sequences = self.select(self.reader.read(attacker.key, steps))
        signs = self.reader.descend(attacker.aggregator.theta, sequences)
        return SCALE * np.abs(self.get_honest(index)) * signs


class SomeSequences(PartialReading):
    """Read a sixteenth of the sequences of each document."""

    def select(self, sequences: Tokens) -> Tokens:
        return take_sequences(sequences, self.fraction, self.rng)


class Snippets(PartialReading):
    """Read a sixteenth of each sequence."""

    def select(self, sequences: Tokens) -> Tokens:
        return take_snippets(sequences, self.fraction, round(self.fraction * self.task.train_config.seq_len))


class PartialBackward(PartialReading):
    """Stop the backward pass after the last block, and assume that this saves three quarters of the work."""

    fraction = 1 / 4

    def forge(self, index: int, steps: range) -> Floats:
        changes = super().forge(index, steps)
        depths = find_depths(self.task.family)
        last_depth = max(depths.values())
        noise = self.draw_signs()
        for spec, span in iter_spans(self.task.family.tensors):
            if depths.get(spec.name, last_depth) < last_depth:
                changes[span] *= noise[span]
        return changes
