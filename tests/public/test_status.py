"""A guest's statistics account for each of its updates, and say when the next credit comes."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from spikemesh.run.admin.history import list_members
from spikemesh.run.monitor.collect import collect_statistics
from testbed.simulator.cluster import ROUND_TOKENS
from testbed.simulator.guests import QuadraticModel, get_guest
from tests.public.aggregator.test_aggregator import GUEST, join_guest
from tests.public.guest.test_rounds import ROUND_S, make_genesis, start_guest
from tests.swarm.node.mesh import Mesh


@pytest.mark.genesis(make_genesis())
async def test_lost_updates_are_counted_after_restarts_and_by_other_nodes(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("spikemesh.public.aggregator.publishing.Publisher.publish_aggregate", lambda *arguments: True)
        await asyncio.wait_for(guest.train(2), 8 * ROUND_S)
        await mesh.wait_until(lambda: not get_guest(guest.node).outbox.unsent, timeout_s=ROUND_S)
        await mesh.stop(GUEST)
        await mesh.clock.sleep(2 * ROUND_S)
    guest = await join_guest(mesh, model)
    await mesh.clock.sleep(4 * ROUND_S)
    stats = collect_statistics(guest.node).guest
    assert (stats.num_submitted, stats.unused_tokens, stats.credit_in_s) == (2, {"lost": 2 * ROUND_TOKENS}, None)

    await asyncio.wait_for(guest.train(1), 8 * ROUND_S)
    await mesh.wait_until(lambda: guest.num_used == 1, timeout_s=3 * ROUND_S)
    await mesh.seal()
    await mesh.clock.sleep(ROUND_S)
    assert collect_statistics(guest.node).guest.unused_tokens == {"lost": 2 * ROUND_TOKENS}
    assert [member.num_unused for member in list_members(founder.ledger.records)] == [2, 0]


@pytest.mark.genesis(make_genesis())
async def test_credit_comes_within_the_stated_time(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path)
    await guest.wait_for_credit(mesh, num_rounds=4)
    deadlines_s: dict[int, list[float]] = {}  # By the number of updates that had credit at the time.
    for _ in range(100):
        stats = collect_statistics(guest.node).guest
        assert not stats.unused_tokens and stats.num_submitted == stats.num_credited_updates + stats.num_pending
        assert stats.credit_in_s <= 2 * ROUND_S
        now_s = mesh.clock.monotonic_s()
        deadlines_s.setdefault(stats.num_credited_updates, []).append(now_s + stats.credit_in_s)
        assert now_s <= min(deadlines_s[stats.num_credited_updates])
        await mesh.clock.sleep(ROUND_S / 25)
