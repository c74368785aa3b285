"""Find the tokens that each update of a cohort counts for, by auditing some of them."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from spikemesh.errors import DataError, DataUnavailable
from spikemesh.public.fragments import Fragment
from spikemesh.public.limits import SHORT_ROUND_STEPS
from spikemesh.public.protocol import Rejection
from spikemesh.public.screening.cohort import Cohort, Submitted
from spikemesh.public.screening.model import Audit, AuditModel, Claim
from spikemesh.public.screening.proofs import AuditLottery, Proof
from spikemesh.public.screening.standings import Standings
from spikemesh.utils.coordinates import Vector

MAX_LAG_ROUNDS = 3
"""A fragment that has missed its cohort claims text from up to two rounds before the newest step of its key."""


@dataclass
class DrawnAudits:
    """The audits of one cohort.

    Attributes:
        chances: The keys that were drawn, each with the probability that it had.
        postponed: The keys whose audit is due but must wait.
        prepared: The audit of each drawn key whose text could be read.
        error: Why a text could not be read, if one could not.
    """

    chances: dict[bytes, float] = field(default_factory=dict)
    postponed: set[bytes] = field(default_factory=set)
    prepared: dict[bytes, Audit] = field(default_factory=dict)
    error: str | None = None


class Auditor:
    """Counts the tokens of one aggregator's cohorts.

    Args:
        rng: Guests must not be able to predict it.
    """

    def __init__(self, model: AuditModel, fragments: Sequence[Fragment], rng: np.random.Generator) -> None:
        self._model = model
        self._fragments = fragments
        self._rng = rng
        self._auditable = {fragment.index for fragment in fragments if model.can_audit(fragment)}
        self._lottery = AuditLottery(len(self._auditable), rng)

    def draw(self, updates: Sequence[Submitted], standings: Standings, time: float) -> DrawnAudits:
        """Decide which of a cohort's updates are audited, and download their text.

        Args:
            time: The aggregator's time in rounds.
        """
        fragment = self._fragments[updates[0].update.fragment]
        if fragment.index not in self._auditable:
            return DrawnAudits()
        proofs = {}
        claims = {}
        for submitted in updates:
            key = submitted.update.signer
            proofs[key] = standings.get_proof(key)
            if steps := self._find_new_steps(submitted, proofs[key]):
                claims[key] = Claim(key, steps, fragment, submitted.delta)
        claimed_tokens = {key: len(claim.steps) * self._model.step_tokens for key, claim in claims.items()}
        chances, postponed = self._lottery.draw(claimed_tokens, proofs, time)

        drawn = DrawnAudits(chances, postponed)
        for key in chances:
            try:
                drawn.prepared[key] = self._model.prepare(claims[key], self._rng)
            except DataUnavailable as error:  # Each further attempt would wait for the same timeout.
                drawn.error = str(error)
                break
            except DataError as error:  # A key can seek out a broken piece, which must not stop the audits of others.
                drawn.error = str(error)
        return drawn

    def count_tokens(
        self, cohort: Cohort, audits: DrawnAudits, theta: Vector, time: float, *, is_lenient: bool = False
    ) -> None:
        """Note the tokens of each update in the cohort's standings, and reject the updates that count for none.

        Args:
            audits: What `draw` has returned for this cohort.
            theta: The merged weights [A].
            time: The aggregator's time in rounds.
            is_lenient: Whether an established key that fails still counts for the speed that it has proven before, and
                at least for a short round. If nobody would count otherwise, so does a new key that fails.
        """
        has_passed = {key: audit(theta) for key, audit in audits.prepared.items()}
        # At some initial weights, such as an output layer of zeros, no audit can pass until the model has moved.
        has_established = any(cohort.standings.get_proof(key).is_established for key in cohort.updates)
        is_stuck = is_lenient and not has_established and not any(has_passed.values())

        for key, submitted in list(cohort.updates.items()):
            proof = cohort.standings.get_proof(key)
            claim = len(self._find_new_steps(submitted, proof)) * self._model.step_tokens
            proof = self._advance(proof, submitted)
            rejection = Rejection.UNPROVEN if claim else Rejection.COPY
            if key in has_passed:
                short_claim = min(claim, SHORT_ROUND_STEPS * self._model.step_tokens)
                if has_passed[key]:
                    proof = proof.after_pass(claim, audits.chances[key], time)
                elif is_stuck:
                    proof = proof.after_pass(short_claim, 1.0, time)
                elif is_lenient and proof.is_established:
                    # A guest that has joined late in a round may have proven only a single step.
                    proof = dataclasses.replace(proof, speed=max(proof.speed, short_claim))
                else:
                    rejection = Rejection.FAILED_AUDIT
                    proof = proof.after_failure()
            elif key in audits.chances:  # The audit stays due, so that an outage does not extend anybody's proof.
                rejection = Rejection.WITHHELD
                proof = dataclasses.replace(proof, audit_time=-math.inf)
                claim = 0
            elif key in audits.postponed:
                claim = 0

            if cohort.fragment in self._auditable:
                num_tokens = proof.limit(claim)
                proof = dataclasses.replace(proof, counted_tokens=num_tokens, counted_time=time)
            else:
                num_tokens = proof.limit_unauditable(claim, time)
            cohort.standings.add_update(submitted.update, proof, num_tokens)
            if not num_tokens:
                cohort.reject(key, rejection)

    def _find_new_steps(self, submitted: Submitted, proof: Proof) -> range:
        """Return the steps that an update claims, without those that its key has claimed for this fragment before."""
        update = submitted.update
        first_step = update.step - submitted.num_tokens // self._model.step_tokens
        return range(max(first_step, proof.steps[update.fragment]), update.step)

    def _advance(self, proof: Proof, submitted: Submitted) -> Proof:
        """Note that the text of an update has been claimed."""
        update = submitted.update
        # Lists report the earliest of these steps. After a restart, a key that always leaves out one fragment could
        # otherwise claim all its text again.
        max_lag = MAX_LAG_ROUNDS * max(proof.speed, submitted.num_tokens) // self._model.step_tokens
        steps = [max(step, update.step - max_lag) for step in proof.steps]
        steps[update.fragment] = max(steps[update.fragment], update.step)
        return dataclasses.replace(proof, steps=tuple(steps))


def believe_claims(cohort: Cohort) -> None:
    """Count each update for the tokens that it claims. A run without audits takes only guests that it trusts so far."""
    for key, submitted in list(cohort.updates.items()):
        proof = dataclasses.replace(cohort.standings.get_proof(key), is_established=True, proven_tokens=1)
        cohort.standings.add_update(submitted.update, proof, submitted.num_tokens)
        if not submitted.num_tokens:
            cohort.reject(key, Rejection.INVALID)
