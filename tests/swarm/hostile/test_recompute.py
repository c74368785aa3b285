"""A node recomputes its accumulator if a peer disagrees, and attackers cannot abuse this to cause unbounded work."""

from __future__ import annotations

import pytest

from spikemesh.notices import Code, Notice
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.catch_up import RECOMPUTE_PAUSE_S
from testbed.simulator.cluster import Cluster, get_digests
from testbed.simulator.fixtures import INVITE, make_update
from tests.swarm.hostile.attacks import ATTACKER, forge_replica


async def start_pair(cluster: Cluster, events: list[Notice]) -> tuple[Node, Node]:
    """Start a sealer and a member, with a sealed update and one in the tail. Record the member's events."""
    sealer = await cluster.start(0)
    await sealer.publish(*make_update(0, 1))
    await sealer.sealer.seal()
    await sealer.publish(*make_update(0, 2))
    member = await cluster.start(1, sealer, events=EventBus(cluster.clock, events.append))
    await cluster.wait_until_equal(sealer, member)
    return sealer, member


def get_corrections(events: list[Notice]) -> list[bool]:
    """Return, for each recomputation, whether it changed the accumulator."""
    return [event.fields["was_corrected"] for event in events if event.code == Code.RECOMPUTED]


@pytest.mark.parametrize("is_member", [True, False])
async def test_false_digests_cause_at_most_one_recomputation_per_pause_and_no_download(
    cluster: Cluster, is_member: bool
) -> None:
    events = list[Notice]()
    sealer, member = await start_pair(cluster, events)
    before = get_digests(member)
    num_fetched = member.admission.num_deltas_fetched
    attacker = await cluster.start(ATTACKER, sealer, member, invite=INVITE if is_member else None)
    attacker.ledger.replica = forge_replica(attacker.ledger.replica)
    attacker.catch_up.report_mismatch = lambda: None  # type: ignore[method-assign]
    await cluster.clock.sleep(RECOMPUTE_PAUSE_S / 20)
    assert get_corrections(events) == ([False] if is_member else [])
    assert get_digests(member) == get_digests(sealer) == before
    assert member.admission.num_deltas_fetched == num_fetched
