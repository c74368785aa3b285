"""Decide which fragments are audited, and for how many tokens each one counts.

An audit needs a download and many gradients, so most fragments count without one. A fragment of n tokens that was drawn
with the probability q stands for n / q tokens, and passing adds those to its key's proven tokens. That sum is an
unbiased estimate of the key's real work (Horvitz and Thompson 1952). The next audit follows after half as many tokens
on average, and a failure erases them. Whenever a key cheats, it can thus expect to count for at most 1.5 times the work
that would have passed. See docs/design/aggregation.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from spikemesh.swarm.crdt import AggregateEntry
from spikemesh.swarm.crdt.records import MAX_COUNTER

TRUSTED_SHARE = 1 / 2
"""The mean number of tokens between two audits of a key is this share of those that it has proven."""

MAX_MEAN_ROUNDS = 5
MAX_ROUNDS = 9
"""A key is audited at least this often on average, and for certain after this many rounds."""

LENIENT_ROUNDS = MAX_ROUNDS + 1
"""In a run's first rounds, an established key's failure is ignored.

A model that starts from random weights soon goes through some dozen steps that leave no trace of their text. No update
would count there, so the run would never get past them.
"""

SPEED_TOLERANCE = 9 / 8
"""A claim may exceed the key's proven speed by this factor, because the number of steps in a round varies."""

AUDITS_PER_ROUND = 64
"""An aggregator takes further keys only while it stays below this. 256 established keys need 61 audits per round."""

MAX_OVERDRAFT = AUDITS_PER_ROUND
"""Established keys can take this many audits on credit. By failing on purpose, they could ask for one per fragment."""

NEW_KEY_SHARE = 1 / 2
"""At most this share of them goes to keys that are new, or that claim a higher speed."""


@dataclass(frozen=True, kw_only=True)
class Proof:
    """What audits have shown about one key.

    Attributes:
        is_established: Whether it has passed an audit, and has not failed two in a row since.
        proven_tokens: The estimated tokens in all its fragments since its last failure. It is 0 after one.
        speed: The largest claim that has passed since then.
        audit_time: When it was last audited, in rounds.
        counted_tokens: What its latest fragment that could have been audited has counted for.
        counted_time: When that was.
        steps: For each fragment, the step at which its last claim has ended.
    """

    is_established: bool = False
    proven_tokens: int = 0
    speed: int = 0
    audit_time: float = 0.0
    counted_tokens: int = 0
    counted_time: float = 0.0
    steps: tuple[int, ...]

    @classmethod
    def from_entry(cls, entry: AggregateEntry, num_fragments: int, time: float) -> Proof:
        """Continue with what an earlier process or another aggregator has listed."""
        return cls(
            is_established=entry.is_established,
            proven_tokens=entry.proven_tokens,
            speed=entry.speed,
            audit_time=time,
            counted_tokens=min(entry.num_tokens, entry.speed),
            counted_time=time,
            steps=(entry.step,) * num_fragments,
        )

    def after_pass(self, num_tokens: int, probability: float, time: float) -> Proof:
        """Count a passed audit of a claim of `num_tokens`, which was drawn with this `probability`."""
        proven_tokens = min(self.proven_tokens + round(num_tokens / probability), MAX_COUNTER)
        speed = max(self.speed, num_tokens)
        return dataclasses.replace(self, is_established=True, proven_tokens=proven_tokens, speed=speed, audit_time=time)

    def after_failure(self) -> Proof:
        """Erase what was proven. Chance fails honest keys too, so one failure costs neither a slot nor a wait."""
        return Proof(is_established=self.proven_tokens > 0, steps=self.steps)

    def limit(self, num_tokens: int) -> int:
        """Return what a claim counts for, if it could have been audited."""
        return min(num_tokens, int(SPEED_TOLERANCE * self.speed))

    def limit_unauditable(self, num_tokens: int, time: float) -> int:
        """Return what a claim for a fragment without hidden matrices counts for. The key's other ones vouch for it."""
        if time - self.counted_time > 1:
            return 0
        return min(num_tokens, int(SPEED_TOLERANCE * self.counted_tokens))


class Draw(NamedTuple):
    """The keys to audit, each with the probability that it had, and those whose audit is due but must wait."""

    chances: dict[bytes, float]
    postponed: set[bytes]


@dataclass
class AuditLottery:
    """Draws the fragments of each cohort that are audited.

    Attributes:
        num_fragments: The number of fragments in a round that can be audited.
        rng: Guests must not be able to predict it.
        num_spare: The number of audits that the aggregator can afford now. Established keys can overdraw it.
    """

    num_fragments: int
    rng: np.random.Generator
    num_spare: float = AUDITS_PER_ROUND

    def draw(self, claims: Mapping[bytes, int], proofs: Mapping[bytes, Proof], time: float) -> Draw:
        """Return the keys to audit. The fragment of a key whose audit is postponed must count for nothing.

        Args:
            claims: The tokens that each key of the cohort claims.
            time: The aggregator's time in rounds.
        """
        cohort_audits = AUDITS_PER_ROUND / self.num_fragments
        self.num_spare = min(self.num_spare + cohort_audits, AUDITS_PER_ROUND)

        chances = {key: self._compute_chance(num_tokens, proofs[key], time) for key, num_tokens in claims.items()}
        drawn = {key for key, chance in chances.items() if self.rng.random() < chance}

        # Only a certain audit can wait, because its fragment would never have counted without one.
        certain = [key for key in claims if chances[key] == 1]
        certain.sort(key=lambda key: (-proofs[key].proven_tokens, self.rng.random()))
        num_affordable = max(0, int(self.num_spare + MAX_OVERDRAFT) - len(drawn) + len(certain))
        postponed = set(certain[num_affordable:])
        drawn -= postponed

        # Keys that want to prove more take what is left, so that no flood can keep established ones from their audits.
        applicants = [key for key in claims if proofs[key].limit(claims[key]) < claims[key] and chances[key] < 1]
        num_winners = int(max(0, min(self.num_spare - len(drawn), NEW_KEY_SHARE * cohort_audits, len(applicants))))
        drawn |= {applicants[index] for index in self.rng.permutation(len(applicants))[:num_winners]}
        for key in applicants:
            chances[key] += (1 - chances[key]) * num_winners / len(applicants)

        self.num_spare -= len(drawn)
        return Draw({key: chance for key, chance in chances.items() if key in drawn}, postponed)

    def _compute_chance(self, num_tokens: int, proof: Proof, time: float) -> float:
        """Return the probability of a routine audit. It hardly depends on the last one, so no time is safe to idle."""
        if not proof.is_established:
            return 0.0
        trusted_tokens = TRUSTED_SHARE * proof.proven_tokens
        if num_tokens >= trusted_tokens or time - proof.audit_time >= MAX_ROUNDS:
            return 1.0
        return max(num_tokens / trusted_tokens, 1 / (MAX_MEAN_ROUNDS * self.num_fragments))
