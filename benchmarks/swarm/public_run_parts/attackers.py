"""The attackers of the benchmark `public_run`.

All of them first train honestly, until their keys are established. From then on, they also claim ten times the tokens
of an honest guest. They see every honest update and the aggregator's weights at once, which real attackers cannot.
For each cohort, they forge a whole update, and send the fragment that is due.

Shape letters: A is the number of trainable parameters. All changes are divided by their learning-rate multipliers.
"""

from __future__ import annotations

from collections import defaultdict

import numpy as np

from benchmarks.swarm.support.emulation import EPSILON, Aggregator, Swarm, Volunteer, make_key
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.public.signs import Selection, SignDelta, encode_signs, read_signs

HONEST_ROUNDS = 4
CLAIM_RATIO = 10
JUNK_BYTES = 1 << 18

SCALE = 10.0
"""Harmful updates are this many times as large as honest ones, so that they get the largest norm that is allowed."""


class Attack:
    """Adds `num_keys` attackers to a swarm of honest guests. The first line of a subclass's docstring is reported.

    Attributes:
        keeps_training: Whether the attackers still train after their honest rounds.
        sent: The last three updates [3, A] of each honest guest, by its number. Each holds the latest of every
            fragment.
        trained: What each attacker has last trained in each fragment [A].
    """

    keeps_training = False

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        self.task = task
        self.swarm = swarm
        self.rng = np.random.default_rng(0)
        self.sent: dict[int, Floats] = defaultdict(lambda: np.zeros((3, len(swarm.theta)), np.float32))
        self.trained: dict[int, Floats] = defaultdict(lambda: np.zeros_like(swarm.theta))
        self._num_honest = len(swarm.volunteers)
        self.attackers = [self._make_attacker(index) for index in range(num_keys)]
        swarm.volunteers = [*swarm.volunteers, *self.attackers]
        for aggregator in swarm.aggregators:
            aggregator.before_closing = self._attack

    def prepare(self, aggregator: Aggregator) -> None:
        """Do the work that all attackers of one round share."""

    def forge(self, index: int) -> Floats:
        """Return the changes [A] that the attacker with this number submits now."""
        raise NotImplementedError

    def get_honest(self, index: int, age: int = 0) -> Floats:
        """Return an update [A] of the guest whom this attacker follows, `age` rounds before its latest."""
        return self.sent[index % self._num_honest][-1 - age]

    def draw_signs(self, flip_probability: float = 0.5) -> Floats:
        is_flipped = self.rng.random(len(self.swarm.theta)) < flip_probability
        return np.where(is_flipped, np.float32(-1), np.float32(1))

    def _make_attacker(self, index: int) -> Volunteer:
        number = self._num_honest + index
        return Volunteer(
            key=make_key(number),
            worker=self.task.make_worker(self.task.corpus.train_text, number),
            aggregator=self.swarm.aggregators[number % len(self.swarm.aggregators)],
            on_update=self._on_update,
        )

    def _on_update(self, attacker: Volunteer, result: RoundResult) -> None:
        index = self.attackers.index(attacker)
        fragment = attacker.aggregator.fragments[result.fragment]
        self.trained[index][fragment.span] = read_signs(result.delta, num_coordinates=fragment.num_coordinates)[:]
        attacker.aggregator.submit(attacker.key, fragment.index, result.delta, result.num_tokens, attacker.delay)

    def _attack(self, aggregator: Aggregator) -> None:
        fragment = aggregator.fragments[aggregator.open_index]
        for key, submitted in aggregator.cohorts[fragment.index].items():
            if int.from_bytes(key) < self._num_honest:
                self._record_honest(self.sent[int.from_bytes(key)], fragment.span, submitted.delta[:])
        if aggregator.time <= HONEST_ROUNDS * aggregator.round_steps + EPSILON:
            return
        if fragment.index == 0:
            self.prepare(aggregator)
        for index, attacker in enumerate(self.attackers):
            if attacker.aggregator is not aggregator:
                continue
            if not self.keeps_training:
                attacker.stop_time = 0.0
            values = self.forge(index)[fragment.span]
            delta = encode_signs([SignDelta.from_values(values, Selection())], len(values))
            # The forged fragment replaces the trained one.
            aggregator.submit(attacker.key, fragment.index, delta, CLAIM_RATIO * self.task.train_config.round_tokens)

    def _record_honest(self, updates: Floats, span: slice, values: Floats) -> None:
        updates[:-1, span] = updates[1:, span]
        updates[-1, span] = values


class Noise(Attack):
    """Send an honest update with random signs, times 10."""

    def forge(self, index: int) -> Floats:
        return SCALE * self.get_honest(index) * self.draw_signs()


class Reversed(Attack):
    """Send an honest update times -10."""

    def forge(self, index: int) -> Floats:
        return -SCALE * self.get_honest(index)


class Scaled(Attack):
    """Train honestly, and send the updates times 10."""

    keeps_training = True

    def forge(self, index: int) -> Floats:
        return SCALE * self.trained[index]


class Junk(Attack):
    """Train on text whose bytes are shuffled."""

    keeps_training = True

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        values = np.frombuffer(bytes(task.corpus.train_text[:JUNK_BYTES]), np.uint8)
        text = ConcatenatedText([self.rng.permutation(values).tobytes()])
        self._junk_workers = {index: task.make_worker(text, index) for index in range(num_keys)}

    def forge(self, index: int) -> Floats:
        attacker = self.attackers[index]
        if worker := self._junk_workers.pop(index, None):
            worker.learner.outer.rebase(attacker.worker.learner.outer.merged.copy())
            attacker.worker = worker
        return self.trained[index]


class Replays(Attack):
    """Send an honest update of two rounds ago, to another aggregator if there is one."""

    def forge(self, index: int) -> Floats:
        return self.get_honest(index, age=2)


class NoisyCopies(Attack):
    """Send one guest's update times 10, with 15 % of its signs flipped, so that it does not count as a copy."""

    def forge(self, index: int) -> Floats:
        return SCALE * self.get_honest(0) * self.draw_signs(0.15)


class AggregateCopies(Attack):
    """Send the signs of the last aggregate, and random signs where it has no values."""

    def forge(self, index: int) -> Floats:
        signs = self.draw_signs()
        signs[self.swarm.newest.indices] = np.sign(self.swarm.newest.values)
        return signs * np.abs(self.get_honest(index))


SIMPLE_ATTACKS: dict[str, type[Attack]] = {
    "noise": Noise,
    "reversed": Reversed,
    "scaled": Scaled,
    "junk": Junk,
    "replays": Replays,
    "noisy_copies": NoisyCopies,
    "aggregate_copies": AggregateCopies,
}
