"""The organizer sees the guests above the limit on one key's tokens, and lifts it or bans them."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.notices import Code
from spikemesh.public.status import describe_aggregator
from spikemesh.run.admin.guests import lift_limit
from spikemesh.run.admin.history import list_members
from spikemesh.swarm.crdt.moderation import BanKey
from testbed.simulator.cluster import Cluster, make_budget_genesis
from testbed.simulator.fixtures import STEP_TOKENS
from testbed.simulator.guests import PUBLIC_GENESIS, QuadraticModel, SimulatedGuest, get_aggregator

ROUND_S = 16.0
NUM_ROUNDS = 3
SLOW_TOKENS = NUM_ROUNDS * STEP_TOKENS
"""What a slow guest trains in that many rounds."""


@pytest.mark.genesis(make_budget_genesis(10**8, replace(PUBLIC_GENESIS, round_s=ROUND_S)))
async def test_fast_guest_keeps_its_credit_and_counts_in_full_while_its_limit_is_lifted(cluster: Cluster) -> None:
    model = QuadraticModel()
    founder = await cluster.start(0, screening=model.screening)
    guests = [SimulatedGuest(await cluster.start(number, founder, invite=None), model) for number in (1, 2, 3)]
    for guest, speed in zip(guests, (1, 1, 10), strict=True):
        guest.submit = partial(guest.submit, num_tokens=speed * STEP_TOKENS)
    fast = guests[-1].node.id

    async def train() -> float:
        """Return the budget that a round spends, in the tokens of a slow guest."""
        start = founder.ledger.records.num_tokens
        await asyncio.gather(*(guest.train(NUM_ROUNDS) for guest in guests))
        await asyncio.sleep(1.5 * ROUND_S)
        return (founder.ledger.records.num_tokens - start) / SLOW_TOKENS

    def list_reported() -> list[str]:
        notices = describe_aggregator(get_aggregator(founder), founder).notices
        return [key for notice in notices if notice.code == Code.GUESTS_ABOVE_LIMIT for key in notice.fields["keys"]]

    assert await train() == 1 + 1 + 4
    assert founder.ledger.records.count_credit(fast).num_tokens == 10 * SLOW_TOKENS
    above = [member.key for member in list_members(founder.ledger.records) if member.is_above_limit]
    assert list_reported() == above == [fast.hex()]

    await founder.admin.apply(lift_limit(founder.ledger.records, fast, undo=False))
    assert not list_reported()
    assert await train() == 1 + 1 + 10
    for key, problem in ((fast, "already lifted"), (founder.id, "no guest")):
        with pytest.raises(ModerationError, match=problem):
            lift_limit(founder.ledger.records, key, undo=False)

    await founder.admin.apply(lift_limit(founder.ledger.records, fast, undo=True))
    assert await train() == 1 + 1 + 4
    await founder.admin.apply(BanKey(fast))
    assert founder.ledger.records.num_tokens == 3 * (1 + 1) * SLOW_TOKENS and not list_reported()
