"""The simple attackers of the benchmark `public_run`. The organizer has approved their keys.

They see every honest update and the aggregator's weights at once, which real attackers cannot. They never lose their
slots or give up, and each has the computing of an honest guest. They always make a whole update, and send the fragment
that is due.

Shape letters: A is the number of trainable parameters. All changes are divided by their learning-rate multipliers.
"""

from __future__ import annotations

from collections import defaultdict

import numpy as np

from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.emulation.nodes import Aggregator, Volunteer
from spikemesh.lm.emulation.swarm import Swarm, make_guest
from spikemesh.public.signs import Selection, SignDelta, encode_signs, read_signs

JUNK_BYTES = 1 << 18

SCALE = 10.0
"""Harmful updates are this many times as large as honest ones, so that they get the largest norm that is allowed."""


class Attack:
    """Adds `num_keys` attackers to a swarm of honest guests. The first line of a subclass's docstring is reported.

    Attributes:
        sent: The last three updates [3, A] of each honest guest, by its number. Each holds the latest of every
            fragment.
        trained: What each attacker has last trained in each fragment [A].
        reported_delay: If it is not 0, the attackers report this delay instead of their own.
    """

    reported_delay = 0.0

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        self.task = task
        self.swarm = swarm
        self.rng = np.random.default_rng(0)
        self.sent: dict[int, Floats] = defaultdict(lambda: np.zeros((3, len(swarm.theta)), np.float32))
        self.trained: dict[int, Floats] = defaultdict(lambda: np.zeros_like(swarm.theta))
        self.num_honest = len(swarm.volunteers)
        self.attackers = [self._make_attacker(index) for index in range(num_keys)]
        swarm.volunteers = [*swarm.volunteers, *self.attackers]
        for aggregator in swarm.aggregators:
            aggregator.before_closing = self.before_closing

    def prepare(self, aggregator: Aggregator) -> None:
        """Do the work that all attackers of one round share."""

    def tamper(self, index: int) -> Floats:
        """Return the changes [A] that the attacker with this number submits in place of those that it has trained."""
        return self.trained[index]

    def get_honest(self, index: int, age: int = 0) -> Floats:
        """Return an update [A] of the guest whom this attacker follows, `age` rounds before its latest."""
        return self.sent[index % self.num_honest][-1 - age]

    def draw_signs(self, flip_probability: float = 0.5) -> Floats:
        is_flipped = self.rng.random(len(self.swarm.theta)) < flip_probability
        return np.where(is_flipped, np.float32(-1), np.float32(1))

    def submit(self, index: int, fragment: int, changes: Floats, num_tokens: int) -> None:
        """Send a fragment of the `changes` [A], and claim `num_tokens`."""
        attacker = self.attackers[index]
        values = changes[attacker.aggregator.fragments[fragment].span]
        delta = encode_signs([SignDelta.from_values(values, Selection())], len(values))
        attacker.aggregator.submit(attacker.key, fragment, delta, num_tokens, self.reported_delay or attacker.delay)

    def before_closing(self, aggregator: Aggregator) -> None:
        fragment = aggregator.fragments[aggregator.open_index]
        for key, submitted in aggregator.cohorts[fragment.index].items():
            if int.from_bytes(key) < self.num_honest:
                updates = self.sent[int.from_bytes(key)]
                updates[:-1, fragment.span] = updates[1:, fragment.span]
                updates[-1, fragment.span] = submitted.delta[:]
        if fragment.index == 0:
            self.prepare(aggregator)

    def _make_attacker(self, index: int) -> Volunteer:
        number = self.num_honest + index
        aggregator = self.swarm.aggregators[number % len(self.swarm.aggregators)]
        attacker = make_guest(self.task, number, aggregator, self.num_honest)
        attacker.on_update = self._on_update
        return attacker

    def _on_update(self, attacker: Volunteer, result: RoundResult) -> None:
        index = self.attackers.index(attacker)
        fragment = attacker.aggregator.fragments[result.fragment]
        self.trained[index][fragment.span] = read_signs(result.delta, num_coordinates=fragment.num_coordinates)[:]
        self.submit(index, fragment.index, self.tamper(index), result.num_tokens)


class Forgery(Attack):
    """Forges updates, and does not train.

    Attributes:
        claimed_speed: The tokens that a forged update claims, relative to an honest guest.
    """

    claimed_speed = 1

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        for attacker in self.attackers:
            attacker.stop_time = 0.0

    def forge(self, index: int) -> Floats:
        """Return the changes [A] that the attacker with this number submits."""
        raise NotImplementedError

    def before_closing(self, aggregator: Aggregator) -> None:
        super().before_closing(aggregator)
        num_tokens = self.claimed_speed * self.task.train_config.round_tokens
        for index, attacker in enumerate(self.attackers):
            if attacker.aggregator is aggregator:
                self.submit(index, aggregator.open_index, self.forge(index), num_tokens)


class Noise(Forgery):
    """Send an honest update with random signs, times 10."""

    def forge(self, index: int) -> Floats:
        return SCALE * self.get_honest(index) * self.draw_signs()


class Reversed(Forgery):
    """Send an honest update times -10."""

    def forge(self, index: int) -> Floats:
        return -SCALE * self.get_honest(index)


class Scaled(Attack):
    """Train honestly, and send the updates times 10."""

    def tamper(self, index: int) -> Floats:
        return SCALE * self.trained[index]


class Junk(Attack):
    """Train on text whose bytes are shuffled."""

    def __init__(self, task: Task, swarm: Swarm, num_keys: int) -> None:
        super().__init__(task, swarm, num_keys)
        values = np.frombuffer(bytes(task.corpus.train_text[:JUNK_BYTES]), np.uint8)
        text = ConcatenatedText([self.rng.permutation(values).tobytes()])
        for index, attacker in enumerate(self.attackers):
            attacker.worker = task.make_worker(text, index)


class Replays(Forgery):
    """Send an honest update of two rounds ago, to another aggregator if there is one."""

    def forge(self, index: int) -> Floats:
        return self.get_honest(index, age=2)


class NoisyCopies(Forgery):
    """Send one guest's update times 10, with 15 % of its signs flipped."""

    def forge(self, index: int) -> Floats:
        return SCALE * self.get_honest(0) * self.draw_signs(0.15)


class AggregateCopies(Forgery):
    """Send the signs of the last aggregate, and random signs where it has no values."""

    def forge(self, index: int) -> Floats:
        signs = self.draw_signs()
        if self.swarm.newest is not None:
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
