"""Check the recorded states of the nodes against the invariants of docs/design/membership.md.

Every switch of every node is checked, and not only the final state. A node drops an update only in a switch, a crash
(which `Swarm.crash` checks) or the return to a backup. Together with convergence, this shows that no work is lost
without a reason that the design accepts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np

from spikemesh.run.monitor.unmet_decisions import find_unmet_decisions
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.crdt.moderation import MAX_SAMPLED
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.node import Node
from testbed.simulator.fixtures import ADMIN_KEY, describe_aggregate, peer_id
from testbed.simulator.history import expect
from testbed.simulator.membership.oracle import Oracle, View
from testbed.simulator.membership.world import Switch, World

FRESH_KEY = 40


def check_view(oracle: Oracle, view: View) -> None:
    """Check what must hold for any state of an honest node."""
    membership = oracle.get_membership(view.decisions)
    expect(view.signer in membership.named | {ADMIN_KEY.id}, "invariant 2: a node has a non-sealer's manifest")
    expect(all(map(membership.allows, view.tail)), "invariants 1 and 5: a tail has an update that is not allowed")

    deltas = {oracle.records[record_id].body.delta_hash for record_id in view.counting}
    expect(len(deltas) == len(view.counting), "invariant 7: a delta counts twice")

    reset = oracle.get_reset(view.reset)
    expect(reset.kept.issubset(view.counting), "invariant 5: an update of the reset does not count")
    expect(reset.removed.isdisjoint(view.counting), "invariant 5: an update counts that the reset has removed")
    later = (oracle.records[record_id] for record_id in view.counting if record_id not in reset.kept)
    is_current = all(record.body.rollback_id == reset.rollback_id for record in later)
    expect(is_current, "invariant 5: an update from before a rollback counts")


def check_sum(oracle: Oracle, view: View, forgers: set[bytes]) -> None:
    """Only a sealer that the reset has not removed can add an error to the sum."""
    named = oracle.get_membership(view.decisions).named
    if not (forgers & named) - oracle.effects[view.reset].removed_sealers:
        is_right = np.array_equal(oracle.compute_error(view), oracle.get_reset(view.reset).error)
        expect(is_right, "invariants 2 and 8: an accumulator is not the sum of the updates that count")


def check_switches(oracle: Oracle, switches: Sequence[Switch], forgers: set[bytes], events: Counter[str]) -> None:
    """Check the switches of one disk, and count the notable ones in `events`."""
    adopted_removals = set[bytes]()
    for switch in switches:
        for view in (switch.before, switch.after):
            check_view(oracle, view)
            check_sum(oracle, view, forgers)
        expect(switch.before.decisions <= switch.after.decisions, "invariant 6: a node has forgotten a decision")
        if _gives_up_void_manifest(oracle, switch):
            adopted_removals.clear()
        if switch.after.signer != switch.before.signer:
            expect(
                switch.after.signer not in adopted_removals, "invariant 8: a node has adopted a removed sealer's seal"
            )
        adopted_removals |= oracle.effects[switch.after.reset].removed_sealers
        events.update(_check_reset_change(oracle, switch))
        events.update(_check_losses(oracle, switch))
        events.update(_check_report_of_sum(oracle, switch))
        events.update(set(_note_shares(oracle, switch)))


def _gives_up_void_manifest(oracle: Oracle, switch: Switch) -> bool:
    """After rival removals of sealers, a node may leave its reset for any other, or it might never converge."""
    if switch.before.reset in oracle.list_lineage(switch.after.reset):
        return False
    num_removed = len(oracle.effects[switch.before.reset].removed_sealers)
    removals = (oracle.effects[decision].removed_sealers for decision in switch.after.decisions)
    return any(switch.before.signer in keys and len(keys) <= num_removed for keys in removals)


def _check_reset_change(oracle: Oracle, switch: Switch) -> Iterator[str]:
    old = switch.before.reset
    new = switch.after.reset
    if old in oracle.list_lineage(new):
        return
    yield "rival reset"
    if _gives_up_void_manifest(oracle, switch):
        return
    expect(new not in oracle.list_lineage(old), "invariant 5: a seal has undone a reset")
    is_informed = len(oracle.effects[new].removed_sealers) >= len(oracle.effects[old].removed_sealers)
    expect(is_informed, "invariant 6: a reset from old state has replaced the removal of a sealer")


def _check_losses(oracle: Oracle, switch: Switch) -> Iterator[str]:
    """An update that still qualifies may leave the model only if the node lacks its delta, and reports the loss."""
    before = switch.before
    after = switch.after
    was_sealed = set(before.counting).difference(record.id for record in before.tail)
    if any(record.id in was_sealed for record in after.tail):
        yield "return to the tail"
    for record_id in set(before.counting).difference(after.counting):
        record = oracle.records[record_id]
        if qualifies(oracle, record, after):
            expect(record.body.delta_hash not in switch.blobs, "invariant 7: a node has dropped an update that counts")
            expect(switch.review.needs_pin, "invariant 7: a node has lost an update without a report")
            yield "loss in a race"


def _list_reweighted(switch: Switch) -> list[bytes]:
    old = switch.before.weights
    new = switch.after.weights
    return [record_id for record_id in old.keys() | new.keys() if old.get(record_id, 0) != new.get(record_id, 0)]


def _note_shares(oracle: Oracle, switch: Switch) -> Iterator[str]:
    was_sealed = set(switch.before.counting).difference(record.id for record in switch.before.tail)
    for record_id in set(_list_reweighted(switch)).intersection(switch.after.counting):
        weight = switch.after.weights[record_id]
        if weight == 0:
            yield "waiting branch"
        elif weight < oracle.records[record_id].weight:
            yield "sealed branch averaged" if record_id in was_sealed else "branch averaged"


def qualifies(oracle: Oracle, record: Record, view: View) -> bool:
    """Return whether an update that does not count in `view` belongs in its tail."""
    if record.body.rollback_id != view.rollback_id:
        return False
    if any(other.body.delta_hash == record.body.delta_hash for other in view.log):
        return False  # The admin has removed it.
    return oracle.get_membership(view.decisions).allows(record)


def _check_report_of_sum(oracle: Oracle, switch: Switch) -> Iterator[str]:
    """A node reports a new error in the sum exactly if it has the deltas to notice it."""
    before = switch.before
    after = switch.after
    new_resets = set(oracle.list_lineage(after.reset)).difference(oracle.list_lineage(before.reset))
    if any(oracle.get_reset(reset).point is not None for reset in new_resets):
        # A later point can be clean too, if it comes from the other side of a partition. But a node cannot tell.
        wrong = switch.review.sum_check.wrong
        is_undone = wrong is not None and oracle.has_returned_before(after, wrong.rank)
        expect(not is_undone, "a node still reports a wrong sum after a return to an earlier point")
        return
    changed = _list_reweighted(switch)
    can_check = all(oracle.records[record_id].body.delta_hash in switch.blobs for record_id in changed)
    is_wrong = not np.array_equal(oracle.compute_error(before), oracle.compute_error(after))
    is_reported = switch.review.is_wrong_sum
    expect(is_reported == (can_check and is_wrong), "a node has missed a wrong sum, or reported a right one")
    if is_reported:
        yield "reported sum"


def check_archive(oracle: Oracle, switches: Sequence[Switch]) -> None:
    """A node with room keeps each delta of its log. Otherwise, a race would cost more updates than it must."""
    for switch in switches:
        listed = {record.body.delta_hash for record in switch.after.log}
        held = {oracle.records[record_id].body.delta_hash for record_id in switch.before.counting} & switch.blobs
        expect(listed & held <= switch.kept_blobs, "a node has deleted a delta that fits its budget")


def check_reports(oracle: Oracle, node: Node) -> list[str]:
    """Check that a node reports each command that has not had its full effect. Return the names of the findings."""
    view = View.copy(node.ledger.replica)
    findings = list(find_unmet_decisions(node.ledger.records))
    names = [finding.finding.title().replace("_", "") for finding in findings]
    if any(finding.finding == "reset_pending" for finding in findings):
        return names

    lineage = oracle.list_lineage(view.reset)
    lost = [effect.reset for decision, effect in oracle.effects.items() if effect.reset and decision not in lineage]
    is_undone = any(set(reset.newly_removed[:MAX_SAMPLED]).intersection(view.counting) for reset in lost)
    is_reported = any(finding.finding == "removal_lost" for finding in findings)
    expect(is_reported == is_undone, "invariant 6: a lost retraction or rollback is not reported correctly")

    membership = oracle.get_membership(view.decisions)
    remaining = membership.named - membership.sealers - oracle.effects[view.reset].removed_sealers
    reported = {bytes.fromhex(finding.key) for finding in findings if finding.finding == "sealer_not_removed"}
    expect(reported == remaining, "invariant 6: a lost removal of a sealer is not reported correctly")
    return names


def check_who_may_publish(world: World, holders: Sequence[tuple[int, Identity]]) -> None:
    """Check that every command that was ever signed is in force, by offering new updates of these keys and invites."""
    membership = world.oracle.get_membership(world.oracle.effects)
    rollback_id = world.nodes[0].ledger.manifest.body.rollback_id
    probes = []
    for index, invite in holders:
        probes.append(world.sign(index, invite=invite, rollback_id=rollback_id))
        probes.append(
            world.sign(index, invite=None, rollback_id=rollback_id, **describe_aggregate([peer_id(FRESH_KEY)]))
        )
    for invite in dict.fromkeys(invite for _, invite in holders):
        probes.append(world.sign(FRESH_KEY, invite=invite, rollback_id=rollback_id))
    for node in world.served_nodes:
        for record, _ in probes:
            is_right = node.ledger.records.accepts(record) == membership.allows(record)
            expect(is_right, "invariants 5 and 6: the admin's commands do not decide who may publish")
