"""The invariants of docs/design/membership.md, with their numbers, and exactly as far as the design promises them.

Each check compares what the production rules have done to one node with facts that the oracle knows. Invariants 1, 5
and 7 assume honest sealers, so they do not cover a history that a sealer has padded while it was trusted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Set
from dataclasses import dataclass
from functools import cached_property

from spikemesh.run.monitor.statistics import UnmetDecision
from spikemesh.run.monitor.unmet_decisions import find_unmet_decisions
from spikemesh.swarm.crdt import Proof
from spikemesh.swarm.crdt.moderation import MAX_SAMPLED
from tests.swarm.crdt.builders import GENESIS
from tests.swarm.crdt.model.node import Folder
from tests.swarm.crdt.model.oracle import Seal, View, Work


class Violation(AssertionError):
    """A history has broken an invariant."""


def require(condition: bool, invariant: int, problem: str) -> None:
    if not condition:
        raise Violation(f"invariant {invariant}: {problem}")


@dataclass(frozen=True)
class Change:
    """One step of one node.

    Attributes:
        old: The view before the step, which has been checked already.
        view: What the node should have now.
        folder: What it has.
        seal: The truth about the manifest that it has.
        held_values: The deltas that it had during the step.
        works: The truth about every update, by id.
        invites: The invite that each key holds.
    """

    old: View
    view: View
    folder: Folder
    seal: Seal
    held_values: Set[int]
    works: Mapping[bytes, Work]
    invites: Mapping[bytes, bytes | None]

    @cached_property
    def visible(self) -> Mapping[bytes, Work]:
        return {record.id: self.works[record.id] for record in self.folder.records.iter_visible()}

    @cached_property
    def unsealed(self) -> list[Work]:
        return [self.works[record_id] for record_id in self.folder.records.unsealed]

    @cached_property
    def findings(self) -> list[UnmetDecision]:
        return list(find_unmet_decisions(self.folder.records))

    @property
    def is_reset_pending(self) -> bool:
        return any(finding.finding == "reset_pending" for finding in self.findings)


def check_change(change: Change) -> None:
    """Raise `Violation` if the step has broken an invariant."""
    has_new_rules = change.view.rules is not change.old.rules
    has_new_seal = change.seal is not change.old.seal
    if has_new_rules:
        _check_decisions_are_permanent(change)
    if has_new_seal:
        _check_signer(change)
        _check_no_seal_undoes_a_reset(change)
    _check_tail(change)
    if not change.seal.is_padded:
        _check_history(change)
    if has_new_seal:
        _check_losses(change)
        _check_forgery_is_noticed(change)
    if has_new_seal or has_new_rules:
        _check_reports(change)
    _check_against_oracle(change)


def _check_decisions_are_permanent(change: Change) -> None:
    rules = change.view.rules
    roster = change.folder.records.roster
    require(not roster.sealers & rules.removed_sealers, 6, "a removed sealer is back")
    require(not any(map(roster.is_invite_active, rules.revoked)), 6, "a revoked invite is active again")
    for key, invite in change.invites.items():
        proof = None if invite is None else Proof(invite, b"")
        if roster.is_member(key, proof):
            require(key not in rules.banned, 6, "a banned key is a member again")
            require(rules.is_member(key, invite), 6, "a key that a revocation has excluded is a member again")


def _check_signer(change: Change) -> None:
    signer = change.seal.signer
    rules = change.view.rules
    require(signer == GENESIS.admin or signer in rules.named, 2, "a node has adopted a sum that no sealer has signed")
    require(not rules.is_void(change.seal), 8, "a node has adopted a seal that follows the removal of its signer")


def _check_no_seal_undoes_a_reset(change: Change) -> None:
    require(change.seal.follows_reset, 5, "a node has adopted a seal that contradicts its reset")
    old_reset = change.old.seal.reset
    reset = change.seal.reset
    if change.view.rules.is_void(change.old.seal):
        # After rival removals, a node gives up its void manifest for any valid one, or it might never converge.
        require(
            reset.rank >= old_reset.rank or change.is_reset_pending, 5, "a node has left its reset without a report"
        )
        return
    has_fewer_removals = len(reset.removed_sealers) < len(old_reset.removed_sealers)
    require(not has_fewer_removals, 8, "the removal of a sealer has lost, and not to a rival removal")
    require(reset.rank >= old_reset.rank, 5, "a seal has replaced a higher reset")


def _check_tail(change: Change) -> None:
    rules = change.view.rules
    for work in change.unsealed:
        require(work.invite in rules.created or work.signer in rules.named, 1, "an outsider's update counts")
        require(work.rollback_id == change.seal.reset.rollback_id, 5, "an update from before a rollback counts")
        require(not change.seal.repeats(work), 7, "a sealed or retracted delta counts again for its signer")
        if rules.is_exempt(work):
            continue
        if work.is_aggregate:
            require(work.signer not in rules.removed_sealers, 8, "a removed sealer's aggregate counts")
        require(rules.is_welcome(work), 6, "an update counts although a decision excludes it")


def _check_history(change: Change) -> None:
    rules = change.view.rules
    history = change.seal.history
    require(len(history) == len(set(history)), 7, "the history has an update twice")
    credit = Counter(key for work in change.visible.values() for key in work.trainers)
    require(change.folder.records.counts == credit, 3, "the credit does not follow from the updates that count")
    require(change.folder.records.num_tokens == credit.total(), 3, "the budget does not count each token once")
    require(all(work.signer in change.invites for work in history), 1, "an outsider's update has been sealed")
    for reset in change.seal.reset.lineage:
        require(reset.dropped.isdisjoint(change.visible), 5, "an update counts although the admin has removed it")
        if reset.is_restore or reset not in rules.resets:  # A restore undoes earlier removals on purpose.
            break


def _check_losses(change: Change) -> None:
    records = change.folder.records
    for work in change.old.counting.values():
        if work.id in records:
            continue
        can_return = work.value in change.held_values and change.view.qualifies(work)
        require(not can_return, 7, "an update of the losing seal has not returned to the tail")
        is_listed = any(other.value == work.value for other in (*change.seal.history, *change.view.tail))
        if work.id in change.old.seal.sealed and not is_listed:
            require(change.folder.was_pinned, 7, "a sealed update has been lost without a report")


def _check_forgery_is_noticed(change: Change) -> None:
    """A node that has all the deltas between two models notices if their sums differ by anything else."""
    old = change.old
    new_resets = set(change.seal.reset.lineage) - set(old.seal.reset.lineage)
    if change.seal.error == old.seal.error or any(reset.is_restore for reset in new_resets):
        return
    differing = old.counting.keys() ^ change.visible.keys()
    if all(change.works[record_id].value in change.held_values for record_id in differing):
        is_reported = change.folder.was_pinned and change.folder.sum_check.wrong is not None
        require(is_reported, 2, "a node could have noticed a wrong sum, but has not")


def _check_reports(change: Change) -> None:
    rules = change.view.rules
    reset = change.seal.reset
    is_behind = any(other.rank > reset.rank for other in rules.resets)
    require(change.is_reset_pending == is_behind, 5, "the report of a pending reset is wrong")
    _check_late_updates_are_reported(change)
    if is_behind:
        return

    remaining = rules.named - rules.sealers - reset.removed_sealers
    reported = {bytes.fromhex(finding.key) for finding in change.findings if finding.finding == "sealer_not_removed"}
    require(reported == remaining, 8, "the report of sealers whose removal has lost is wrong")

    if all(ancestor in rules.resets for ancestor in reset.lineage):
        losers = [other for other in rules.resets if other not in reset.lineage]
        undone = [other for other in losers if not other.dropped.isdisjoint(change.visible)]
        num_certain = sum(len(other.dropped) <= MAX_SAMPLED for other in undone)
        num_reported = sum(finding.finding == "removal_lost" for finding in change.findings)
        require(num_certain <= num_reported <= len(undone), 6, "the report of lost retractions and rollbacks is wrong")


def _check_late_updates_are_reported(change: Change) -> None:
    if change.seal.is_padded:
        return
    rules = change.view.rules
    history = change.seal.history
    sealed = [(position, work) for position, work in enumerate(history) if work.id in change.visible]
    last_positions = {key: position for position, work in sealed for key in work.trainers}
    reported = {finding.key for finding in change.findings if finding.finding == "sealed_after_ban"}
    for key, position in last_positions.items():
        work = history[position]
        is_excluded = key in rules.banned if work.is_aggregate else not rules.is_welcome(work)
        if not is_excluded:
            require(key.hex() not in reported, 5, "a welcome update is reported as late")
            continue
        bans = [order for order in rules.orders if (order.banned or order.revoked) and order.excludes(work)]
        if work.is_aggregate or key in rules.named:  # A revocation alone does not exclude a guest or a sealer.
            bans = [order for order in rules.orders if key in order.banned]
        is_late = any(position >= order.num_updates and work.id not in order.exempt for order in bans)
        require(is_late == (key.hex() in reported), 5, "the report of an update that was sealed after a ban is wrong")


def _check_against_oracle(change: Change) -> None:
    view = change.view
    require(change.seal is view.seal, 3, "a node does not have the highest valid manifest that it was offered")
    require(change.visible.keys() == view.counting.keys(), 3, "other updates count than the records imply")
    require(change.folder.total == view.total, 3, "the sum is not that of the updates that count")
