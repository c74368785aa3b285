"""The admin decides who may be a guest, with invites and by closing the run."""

from __future__ import annotations

import asyncio
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.notices import Code, Notice
from spikemesh.public.guest.state import Obstacle
from spikemesh.public.status import iter_aggregator_problems
from spikemesh.run.monitor.public_statistics import AggregatorStatistics
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, count_roster_bytes
from spikemesh.swarm.crdt import Settings
from spikemesh.swarm.crdt.moderation import AddInvite, BanGuests, BanInvite, BanKey, InviteGuest, Steer
from spikemesh.swarm.roles.admin import BANNED_KEY_BYTES
from testbed.simulator.cluster import Cluster, make_budget_genesis
from testbed.simulator.fixtures import INVITE, make_identity, peer_id
from testbed.simulator.guests import PUBLIC_GENESIS, QuadraticModel, SimulatedGuest, get_aggregator, get_obstacle
from tests.public.guest.test_newcomer import open_newcomer

ROUND_S = 16.0
AUDITED = make_budget_genesis(10**6, replace(PUBLIC_GENESIS, round_s=ROUND_S))
UNAUDITED = replace(AUDITED, max_audited_tokens=msgspec.UNSET)

pytestmark = pytest.mark.genesis(AUDITED)


async def test_closed_run_takes_only_guests_with_credit_or_an_invite(cluster: Cluster, model: QuadraticModel) -> None:
    founder = await cluster.start(0, screening=model.screening)
    nodes = [await cluster.start(number, founder, invite=None) for number in range(1, 5)]
    veteran, invited, cheater, stranger = (SimulatedGuest(node, model) for node in nodes)
    cheater.signal = -1
    await veteran.train(1)
    await asyncio.sleep(2 * ROUND_S)
    await founder.admin.apply(Steer(Settings(is_closed=True)))
    await founder.admin.apply(InviteGuest("invited", invited.node.id))
    await founder.admin.apply(InviteGuest("cheater", cheater.node.id))

    training = asyncio.gather(*(guest.train() for guest in (veteran, invited, cheater, stranger)))
    await asyncio.sleep(4 * ROUND_S)
    assert veteran.num_used > 1 and invited.num_used and invited.node.role == "guest"
    assert not cheater.num_used, "an invite skips no screening"
    assert get_obstacle(stranger.node) is Obstacle.UNINVITED and not stranger.num_fragments_sent

    await founder.admin.apply(Steer(Settings(is_closed=False)))
    await cluster.wait_until(lambda: stranger.num_used > 0, timeout_s=3 * ROUND_S)
    training.cancel()


@pytest.mark.genesis(UNAUDITED)
async def test_run_without_audits_takes_a_guest_only_while_it_is_invited(cluster: Cluster) -> None:
    model = QuadraticModel()
    founder = await cluster.start(0, screening=model.screening)
    guest = SimulatedGuest(await cluster.start(1, founder, invite=None), model)
    await guest.submit()  # A hostile node does not wait for a slot.
    training = asyncio.ensure_future(guest.train())
    await asyncio.sleep(3 * ROUND_S)
    assert get_obstacle(guest.node) is Obstacle.UNINVITED and not guest.num_used
    with pytest.raises(ModerationError, match="only those whom you invite"):
        await founder.admin.apply(Steer(Settings(is_closed=True)))

    await founder.admin.apply(InviteGuest("ada", guest.node.id))
    await cluster.wait_until(lambda: guest.num_used > 0, timeout_s=3 * ROUND_S)
    await founder.admin.apply(BanInvite("ada"))
    await asyncio.sleep(2 * ROUND_S)
    assert get_obstacle(guest.node) is Obstacle.UNINVITED and not get_aggregator(founder).queue.slots.holders
    training.cancel()


@pytest.mark.genesis(UNAUDITED)
async def test_uninvited_newcomer_is_told_its_key_and_downloads_nothing(cluster: Cluster) -> None:
    founder = await cluster.start(0, screening=QuadraticModel().screening)
    await asyncio.sleep(1)
    newcomer = await open_newcomer(cluster, founder)
    notices: list[Notice] = []
    download = mock.AsyncMock()
    with mock.patch.object(newcomer.events, "emit", notices.append):
        waiting = asyncio.ensure_future(newcomer.extension.download_when_admitted(download))
        await asyncio.sleep(10 * ROUND_S)
    (notice,) = notices
    assert notice.code == Code.WAITING_FOR_INVITE and newcomer.id.hex() in notice.hint and not download.called

    await founder.admin.apply(InviteGuest("ada", newcomer.id))
    await asyncio.wait_for(waiting, ROUND_S)
    assert download.called


async def test_invite_of_a_guest_never_touches_membership(cluster: Cluster) -> None:
    founder = await cluster.start(0)
    await founder.admin.apply(InviteGuest("ada", peer_id(1)))
    guest = await cluster.start(1, founder, invite=make_identity(1))  # It has the private key of its invite.
    await cluster.wait_until(lambda: guest.id in guest.ledger.roster.invited_guests, timeout_s=60)
    assert not guest.context.is_member and not founder.find_members()

    await founder.admin.apply(BanInvite("ada"))
    for action in (
        InviteGuest("again", guest.id),
        InviteGuest("default", peer_id(2)),
        InviteGuest("founder", founder.id),
        InviteGuest("trick", INVITE.id),
        AddInvite("ada", peer_id(2)),
        BanGuests((founder.id,)),
    ):
        with pytest.raises(ModerationError):
            await founder.admin.apply(action)


async def test_bans_of_many_keys_leave_room_for_other_decisions(cluster: Cluster) -> None:
    founder = await cluster.start(0)
    keys = tuple(number.to_bytes(32) for number in range(MAX_ROSTER_BYTES // 2 // BANNED_KEY_BYTES + 1))
    with pytest.raises(ModerationError, match="room for only"):
        await founder.admin.apply(BanGuests(keys))
    await founder.admin.apply(BanGuests(keys[:1000]))
    assert count_roster_bytes(founder.ledger.roster) == pytest.approx(1000 * BANNED_KEY_BYTES, abs=200)
    await founder.admin.apply(BanKey(keys[-1]))


@pytest.mark.parametrize(
    ("num_waiting", "num_on_trial", "num_failed_trials", "codes"),
    [
        (100, 1, 3, [Code.GUESTS_WAITING]),
        (100, 40, 3, []),
        (100, 40, 30, [Code.FLOOD_OF_KEYS]),
        (4000, 1, 0, [Code.FLOOD_OF_KEYS]),
        (0, 40, 30, []),
    ],
)
def test_status_blames_the_connection_only_if_working_guests_fill_it(
    num_waiting: int, num_on_trial: int, num_failed_trials: int, codes: list[Code]
) -> None:
    statistics = AggregatorStatistics(
        num_slots=54,
        num_taken_slots=54,
        num_waiting=num_waiting,
        num_on_trial=num_on_trial,
        num_failed_trials=num_failed_trials,
    )
    assert [notice.code for notice in iter_aggregator_problems(statistics)] == codes
