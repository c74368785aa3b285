"""The attacks of the benchmark `public_run`. Each has as many keys as there are honest guests.

The attackers see every honest update at once, as they could in a bucket, and submit theirs before its author does.

Shape letters: A is the number of trainable parameters, and K the number of values in an update.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from enum import StrEnum

import numpy as np

from benchmarks.swarm.public_run_parts.pooled_swarm import Guest, PooledSwarm
from benchmarks.swarm.support.emulation import FIXED_POINT_EXPONENT, Floats
from spikemesh.diloco.outer import OuterOptimizer
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.swarm.codec import TOP_K, compress, encode_delta
from spikemesh.utils.coordinates import divide_by_lr
from spikemesh.utils.files.scratch import Blob
from tests.support.deltas import decode_delta, select_top_k

SCALE = 10.0
"""Harmful updates are this many times as large as honest ones, so that they have the largest norm that is allowed."""

SHRINKAGE = 100.0
"""Updates that are this many times too small try to have the honest ones clipped, and to spend the budget."""

PERTURBATION = 0.2
"""Each value of a copy is multiplied by a random factor with the mean 1 and this standard deviation."""

REPLAY_ROUNDS = 2
HONEST_ROUNDS = 4


class Attack(StrEnum):
    NOISE = "noise"
    REVERSED = "reversed"
    SCALED = "scaled"
    SHRUNK = "shrunk"
    REPLAYS = "replays"
    WORKER_COPIES = "worker_copies"
    POOL_COPIES = "pool_copies"
    JUNK = "junk"
    TURNCOATS = "turncoats"


DESCRIPTIONS = {
    Attack.NOISE: f"send an honest update with random signs, times {SCALE:g}",
    Attack.REVERSED: f"send an honest update times -{SCALE:g}",
    Attack.SCALED: f"train honestly, and send their updates times {SCALE:g}",
    Attack.SHRUNK: f"train honestly, and send their updates divided by {SHRINKAGE:g}",
    Attack.REPLAYS: f"send another key's update of {REPLAY_ROUNDS} rounds ago to another sealer",
    Attack.WORKER_COPIES: "send perturbed copies of one guest's update, to all sealers",
    Attack.POOL_COPIES: "send a perturbed copy of the largest values of the last pool",
    Attack.JUNK: "train on text whose bytes are shuffled",
    Attack.TURNCOATS: f"train honestly for {HONEST_ROUNDS} rounds, and then send an honest update times -{SCALE:g}",
}

TRAINING_ATTACKS = (Attack.SCALED, Attack.SHRUNK, Attack.JUNK, Attack.TURNCOATS)
"""In these attacks, each key has a real trainer."""


class Submitters:
    """Submits the updates of all keys. The first `num_honest` are honest, and the others attack.

    The attacking key `num_honest + n` is the *twin* of the honest key `n`. Unless it trains, both act together.

    Attributes:
        guests: The keys that train. The caller must set it.
    """

    def __init__(self, swarm: PooledSwarm, attack: Attack | None, num_honest: int, outer: OuterOptimizer) -> None:
        self.guests: Sequence[Guest] = ()
        self._swarm = swarm
        self._attack = attack
        self._num_honest = num_honest
        self._outer = outer
        self._rng = np.random.default_rng(0)
        self._sent: dict[int, list[Blob]] = defaultdict(list)

    def on_update(self, number: int, result: RoundResult) -> None:
        """Handle the end of a round of the key `number`."""
        self._sent[number].append(result.delta)
        if number < self._num_honest:
            for attacker, values in self._forge(number, self._decode(result.delta)).items():
                self._swarm.submit(attacker, self._encode(values), result.weight)
        elif self._attack is Attack.SCALED:
            self._swarm.submit(number, self._encode(SCALE * self._decode(result.delta)), result.weight)
            return
        elif self._attack is Attack.SHRUNK:
            self._swarm.submit(number, self._encode(self._decode(result.delta) / SHRINKAGE), result.weight)
            return
        elif self._attack is Attack.TURNCOATS and len(self._sent[number]) == HONEST_ROUNDS:
            self.guests[number].is_stopped = True
        self._swarm.submit(number, result.delta, result.weight)

    def _forge(self, author: int, values: Floats) -> dict[int, Floats]:
        """Return the changes [A] that attackers submit, by key, now that the honest `author` has sent `values` [A]."""
        twin = self._num_honest + author
        last_pool = self._swarm.last_pool
        match self._attack:
            case Attack.NOISE:
                return {twin: SCALE * values * self._rng.choice(np.array([-1, 1], np.float32), len(values))}
            case Attack.REVERSED:
                return {twin: -SCALE * values}
            case Attack.TURNCOATS if self.guests[twin].is_stopped:
                return {twin: -SCALE * values}
            case Attack.REPLAYS if len(self._sent[author]) > REPLAY_ROUNDS:
                return {twin: self._decode(self._sent[author][-1 - REPLAY_ROUNDS])}
            case Attack.WORKER_COPIES if author == 0:
                return {twin + index: self._perturb(values) for index in range(self._num_honest)}
            case Attack.POOL_COPIES if last_pool is not None:
                return {twin: self._perturb(self._decode(last_pool)) * np.float32(SCALE)}
        return {}

    def _perturb(self, values: Floats) -> Floats:
        return values * (1 + np.float32(PERTURBATION) * self._rng.standard_normal(len(values), np.float32))

    def _decode(self, delta: Blob) -> Floats:
        sent = decode_delta(delta, num_coordinates=self._outer.num_coordinates)
        values = np.zeros(sent.num_coordinates, np.float32)
        values[sent.indices] = sent.dequantize(FIXED_POINT_EXPONENT)
        return values

    def _encode(self, values: Floats) -> Blob:
        """Compress the changes [A] as a worker would, so that the update has the run's density."""
        relative = divide_by_lr(values, slice(0, len(values)), self._outer.lr_multipliers)
        indices = select_top_k(relative, self._outer.config.topk_fraction)
        return encode_delta(compress(values, indices, TOP_K, FIXED_POINT_EXPONENT))
