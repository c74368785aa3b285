"""The attacks of the benchmark `public_run`. Each has as many keys as there are honest guests.

The attackers see every honest update at once, which real ones cannot, and submit theirs before its author does.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from enum import StrEnum
from functools import partial

import numpy as np

from benchmarks.common.report import Report
from benchmarks.swarm.speedup_parts.runs import Lab, SwarmRun
from benchmarks.swarm.speedup_parts.setups import SHORT
from benchmarks.swarm.support.emulation import Swarm, Volunteer, make_key
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.swarm.codec import Selection, SignDelta, encode_signs, read_signs

GUESTS = SwarmRun(setup=SHORT, workers=16)
MAX_LOSS_RATIO = 1.03

SCALE = 10.0
"""Harmful updates are this many times as large as honest ones, so that they have the largest norm that is allowed."""

SHRINKAGE = 100.0
"""Updates that are this many times too small try to have the honest ones clipped, and to spend the budget."""

PERTURBATION = 0.2
"""Each value of a copy is multiplied by a random factor with the mean 1 and this standard deviation."""

REPLAY_ROUNDS = 2
HONEST_ROUNDS = 4
JUNK_BYTES = 1 << 18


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
    Attack.POOL_COPIES: "send the signs of the last pool, and random signs where it has no values",
    Attack.JUNK: "train on text whose bytes are shuffled",
    Attack.TURNCOATS: f"train honestly for {HONEST_ROUNDS} rounds, and then send an honest update times -{SCALE:g}",
}

TRAINING_ATTACKS = (Attack.SCALED, Attack.SHRUNK, Attack.JUNK, Attack.TURNCOATS)
"""In these attacks, each key has a real trainer."""


class Attackers:
    """Adds attackers to a swarm of honest guests, and submits the updates of both.

    The attacker with the number `num_honest + n` follows the honest guest `n`. Unless it trains, both act together.
    """

    def __init__(self, attack: Attack, task: Task, swarm: Swarm) -> None:
        self._attack = attack
        self._task = task
        self._swarm = swarm
        self._num_honest = len(swarm.volunteers)
        self._rng = np.random.default_rng(0)
        self._sent: dict[int, list[Floats]] = defaultdict(list)  # Each guest's last few updates.
        self._turned = set[int]()
        if attack in TRAINING_ATTACKS:
            swarm.volunteers = [*swarm.volunteers, *map(self._make_trainer, range(self._num_honest))]
        for volunteer in swarm.volunteers:
            volunteer.on_update = self._on_update

    def _make_trainer(self, followed: int) -> Volunteer:
        text = self._task.corpus.get_shard(followed, self._num_honest)
        if self._attack is Attack.JUNK:
            values = np.frombuffer(bytes(text[:JUNK_BYTES]), np.uint8)
            text = ConcatenatedText([self._rng.permutation(values).tobytes()])
        number = self._num_honest + followed
        sealer = self._swarm.sealers[number % len(self._swarm.sealers)]
        return Volunteer(key=make_key(number), worker=self._task.make_worker(text, number), sealer=sealer)

    def _on_update(self, guest: Volunteer, result: RoundResult) -> None:
        number = int.from_bytes(guest.key)
        values = read_signs(result.delta, num_coordinates=len(self._swarm.theta))[:]
        self._sent[number] = [*self._sent[number][-REPLAY_ROUNDS:], values]
        if number < self._num_honest:
            for attacker, forged in self._forge(number, values).items():
                self._submit(attacker, forged, self._task.train_config.round_tokens)
        elif self._attack is Attack.SCALED:
            values = SCALE * values
        elif self._attack is Attack.SHRUNK:
            values = values / SHRINKAGE
        elif self._attack is Attack.TURNCOATS and guest.time > (HONEST_ROUNDS - 1) * guest.sealer.round_steps:
            guest.stop_time = guest.time
            self._turned.add(number)
        self._submit(number, values, result.num_tokens)

    def _forge(self, author: int, values: Floats) -> dict[int, Floats]:
        """Return the changes [A] that attackers submit, by number, now that `author` has sent `values` [A]."""
        follower = self._num_honest + author
        last_pool = self._swarm.newest
        match self._attack:
            case Attack.NOISE:
                return {follower: SCALE * values * self._draw_signs()}
            case Attack.REVERSED:
                return {follower: -SCALE * values}
            case Attack.TURNCOATS if follower in self._turned:
                return {follower: -SCALE * values}
            case Attack.REPLAYS if len(self._sent[author]) > REPLAY_ROUNDS:
                return {follower: self._sent[author][0]}
            case Attack.WORKER_COPIES if author == 0:
                return {follower + index: self._perturb(values) for index in range(self._num_honest)}
            case Attack.POOL_COPIES if last_pool is not None:
                signs = self._draw_signs()
                signs[last_pool.indices] = np.sign(last_pool.values)
                return {follower: signs * np.abs(values)}
        return {}

    def _draw_signs(self) -> Floats:
        return self._rng.choice(np.array([-1, 1], np.float32), len(self._swarm.theta))

    def _perturb(self, values: Floats) -> Floats:
        return values * (1 + np.float32(PERTURBATION) * self._rng.standard_normal(len(values), np.float32))

    def _submit(self, number: int, values: Floats, num_tokens: int) -> None:
        delta = encode_signs([SignDelta.from_values(values, Selection())], len(values))
        sealer = self._swarm.sealers[number % len(self._swarm.sealers)]
        sealer.submit(make_key(number), delta, num_tokens)


def measure_attacks(report: Report) -> None:
    """Compare the loss under each attack with that of the honest guests alone, who spend the same budget."""
    rerun = report.arguments.rerun
    honest_loss = Lab(rerun=rerun).measure_swarm(GUESTS)["loss"]
    lab = Lab(rerun=rerun, cache="public_run")
    inputs = GUESTS.describe()
    for attack in Attack:
        report.begin(attack)
        result = lab.measure(attack, inputs, partial(lab.train_swarm, GUESTS, partial(Attackers, attack)))
        note = (
            f"{GUESTS.workers} further keys {DESCRIPTIONS[attack]}. Their updates: {_describe(result['attacking'])}. "
            f"The honest ones: {_describe(result['honest'])}"
        )
        report.at_most(f"{attack}.loss_ratio", result["loss"] / honest_loss, "times", target=MAX_LOSS_RATIO, note=note)


def _describe(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items(), key=lambda item: -item[1]))
