"""The admin decides who may be a guest: by approving codes, with personal links, or by opening the door."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace

from spikemesh.errors import ModerationError, PeerUnreachable
from spikemesh.notices import Code, Notice
from spikemesh.public.aggregator.doorkeeper import MIN_SIGNING_PERIOD_S
from spikemesh.public.guest.rounds import GuestRounds
from spikemesh.public.guest.state import Obstacle
from spikemesh.public.limits import MIN_GRACE_S
from spikemesh.public.protocol import Submission, send_submission
from spikemesh.public.status import describe_aggregator, iter_aggregator_problems
from spikemesh.run.admin.applicants import MAX_APPLICANTS, review_waiting
from spikemesh.run.admin.guests import GuestFilter, select_guests
from spikemesh.run.monitor.public_statistics import AggregatorStatistics
from spikemesh.swarm.codec import sign_decision, sign_proof
from spikemesh.swarm.codec.codes import find_codes, format_code
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES, count_roster_bytes
from spikemesh.swarm.crdt import DecisionBody, Invite, Settings, Steering
from spikemesh.swarm.crdt.guest_list import Approval, Door, Voucher, derive_code
from spikemesh.swarm.crdt.moderation import (
    AddInvite,
    AddSealer,
    AddVoucher,
    Approve,
    BanGuests,
    BanInvite,
    BanKey,
    Rollback,
    Steer,
)
from spikemesh.swarm.crdt.roster import Revocation
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.node import Node
from spikemesh.swarm.roles.admin import BANNED_KEY_BYTES
from spikemesh.swarm.sync.rpc import fetch_genesis
from testbed.simulator.cluster import Cluster, make_budget_genesis
from testbed.simulator.fixtures import ADMIN_KEY, make_aggregate_update, make_entry, make_identity, peer_id
from testbed.simulator.guests import (
    PUBLIC_GENESIS,
    QuadraticModel,
    SimulatedGuest,
    approve,
    get_aggregator,
    get_guest,
    get_obstacle,
)
from testbed.simulator.memory_transport import MemoryTransport
from tests.public.guest.test_newcomer import open_newcomer

ROUND_S = 16.0
DEFAULT_GENESIS = make_budget_genesis(10**6, replace(PUBLIC_GENESIS, round_s=ROUND_S, admission=msgspec.UNSET))
LINK_KEY = make_identity(500)
LINK = Voucher(derive_code(LINK_KEY.id), 2, "club")
KEYS = [number.to_bytes(32) for number in range(1, 5000)]

pytestmark = pytest.mark.genesis(DEFAULT_GENESIS)


async def start_founder(cluster: Cluster, model: QuadraticModel) -> Node:
    founder = await cluster.start(0, screening=model.screening)
    await cluster.wait_until(lambda: get_aggregator(founder).is_active, timeout_s=60)
    return founder


def ask(aggregator: Node, keys: Iterable[bytes], voucher_key: Identity | None = None) -> list[bytes]:
    """Let these keys check in, and return those that are admitted."""
    admitted = []
    for key in keys:
        proof = voucher_key and sign_proof(aggregator.ledger.run_id, key, voucher_key.private_key)
        if get_aggregator(aggregator).queue.answer(key, Submission(voucher=proof)).state != "unapproved":
            admitted.append(key)
    return admitted


@pytest.mark.parametrize("num_strangers", [4, pytest.param(64, marks=pytest.mark.long)])
async def test_unapproved_keys_get_no_weight_no_credit_and_no_budget(
    cluster: Cluster, model: QuadraticModel, num_strangers: int
) -> None:
    founder = await start_founder(cluster, model)
    nodes = [await cluster.start(number, founder, invite=None) for number in range(1, 2 + num_strangers)]
    honest, *strangers = (SimulatedGuest(node, model) for node in nodes)
    for stranger in strangers:
        await stranger.submit()  # A hostile node does not wait for a slot.
    await asyncio.sleep(4 * ROUND_S)
    assert all(stranger.num_fragments_sent for stranger in strangers)
    assert {get_obstacle(stranger.node) for stranger in strangers} == {Obstacle.UNAPPROVED}
    assert not len(founder.ledger.records), "no aggregate has changed the weights"
    assert [notice.code for notice in describe_aggregator(get_aggregator(founder), founder).notices] == [
        Code.APPLICANTS_WAITING
    ]

    await founder.admin.apply(approve(honest.node.id))
    await honest.train(3)
    await asyncio.sleep(2 * ROUND_S)
    records = founder.ledger.records
    assert set(records.guests) == {honest.node.id}
    assert records.num_tokens == records.count_credit(honest.node.id).num_tokens > 0


@pytest.mark.parametrize("num_applicants", [40, pytest.param(4000, marks=pytest.mark.long)])
async def test_newcomer_is_approved_by_its_code_during_a_flood(
    cluster: Cluster, model: QuadraticModel, num_applicants: int
) -> None:
    founder = await start_founder(cluster, model)
    door = get_aggregator(founder).queue.door
    await asyncio.sleep(MIN_GRACE_S)

    async def apply_forever(key: bytes) -> None:
        transport = MemoryTransport(cluster.network, id=key)
        await transport.open()
        await asyncio.sleep(ROUND_S / 2 * int.from_bytes(key) / num_applicants)
        while True:
            with contextlib.suppress(PeerUnreachable):
                await send_submission(transport, founder.transport.address, Submission(name="bot"))
            with contextlib.suppress(PeerUnreachable):  # This uses up the allowance for replies to strangers.
                await fetch_genesis(transport, founder.transport.address, cluster.run_id)
            await asyncio.sleep(ROUND_S / 2)

    with mock.patch("spikemesh.public.aggregator.doorkeeper.MAX_APPLICANTS", min(MAX_APPLICANTS, num_applicants)):
        flood = asyncio.gather(*map(apply_forever, KEYS[:num_applicants]))
        await asyncio.sleep(ROUND_S)
        newcomer = await open_newcomer(cluster, founder)
        notices: list[Notice] = []
        download = mock.AsyncMock()

        async def join() -> None:
            while not download.called:  # As `Waiter` does.
                with contextlib.suppress(PeerUnreachable):
                    await newcomer.extension.download_when_admitted(download)
                await asyncio.sleep(1)

        with mock.patch.object(newcomer.events, "emit", notices.append):
            joining = asyncio.ensure_future(join())
            guest = SimulatedGuest(await cluster.start(1, founder, invite=None), model)
            training = asyncio.ensure_future(guest.train())
            await asyncio.sleep(3 * ROUND_S)
        (notice,) = notices
        (code,) = find_codes(notice.text).codes
        preview = review_waiting(door.list_applicants())
        assert not download.called and not guest.num_used
        assert format_code(code) not in preview.codes and len(preview.codes) == num_applicants
        assert "name like bot" in str(preview.flood_signs) and "within one minute" in str(preview.flood_signs)

        await founder.admin.apply(Approve((Approval(code), Approval(derive_code(guest.node.id)))))
        assert await fetch_genesis(newcomer.transport, founder.transport.address, cluster.run_id) == cluster.genesis
        await cluster.wait_until(lambda: download.called and guest.num_fragments_sent > 0, timeout_s=2 * ROUND_S)
        await cluster.wait_until(lambda: guest.num_used > 0, timeout_s=2 * ROUND_S)
        assert set(get_aggregator(founder).queue.slots.holders) == {newcomer.id, guest.node.id}
        for task in (flood, joining, training):
            task.cancel()
    await asyncio.sleep(MIN_GRACE_S + 1)
    assert not door.num_applicants


async def test_all_who_wait_have_a_time_but_a_start_is_no_flood(cluster: Cluster, model: QuadraticModel) -> None:
    founder = await start_founder(cluster, model)
    ask(founder, KEYS[:20])
    preview = review_waiting(get_aggregator(founder).queue.door.list_applicants())
    assert [applicant.since_s for applicant in preview.applicants] == 20 * [cluster.clock.time_s()]
    assert not preview.flood_signs


async def test_link_admits_its_number_of_pcs_at_all_aggregators(cluster: Cluster, model: QuadraticModel) -> None:
    founder = await start_founder(cluster, model)
    second = await cluster.start(1, founder, screening=model.screening)
    await founder.admin.apply(AddSealer(second.id))
    await founder.admin.apply(AddVoucher(LINK))
    await asyncio.sleep(ROUND_S)
    stolen = sign_proof(cluster.run_id, KEYS[0], LINK_KEY.private_key)
    assert get_aggregator(founder).queue.answer(KEYS[9], Submission(voucher=stolen)).state == "unapproved"
    assert not ask(founder, KEYS[:4], make_identity(501)) and not ask(second, KEYS[:4], LINK_KEY)
    assert ask(founder, KEYS[:4], LINK_KEY) == KEYS[:2]
    assert ask(founder, KEYS[10:15], ADMIN_KEY) == KEYS[10:15], "the admin's own PCs are not counted"

    await asyncio.sleep(2 * ROUND_S)
    await founder.admin.apply(BanKey(KEYS[0]))
    await cluster.stop(0)
    founder = await start_founder(cluster, model)
    assert ask(founder, KEYS[1:4], LINK_KEY) == ask(second, KEYS[1:4]) == [KEYS[1]]
    assert not founder.ledger.roster.is_member(KEYS[0], stolen)

    await founder.admin.apply(BanInvite("club"))
    assert not ask(founder, KEYS[1:4], LINK_KEY)


@pytest.mark.parametrize("fate", ["is used up", "was withdrawn"])
async def test_pc_with_a_dead_link_is_told_why_and_where_to_post_its_code(
    cluster: Cluster, model: QuadraticModel, fate: str
) -> None:
    founder = await start_founder(cluster, model)
    await founder.admin.apply(Steer(Settings(apply_at="https://example.org/t/1")))
    await founder.admin.apply(AddVoucher(LINK))
    if fate == "is used up":
        ask(founder, KEYS[:2], LINK_KEY)
    else:
        await founder.admin.apply(BanInvite("club"))
    await asyncio.sleep(ROUND_S)
    newcomer = await open_newcomer(cluster, founder)
    newcomer.voucher = sign_proof(cluster.run_id, newcomer.id, LINK_KEY.private_key)
    await newcomer.admission.admit_decisions([decision.wire for decision in founder.ledger.roster.signed])
    notices: list[Notice] = []
    download = mock.AsyncMock()
    with mock.patch.object(newcomer.events, "emit", notices.append):
        joining = asyncio.ensure_future(newcomer.extension.download_when_admitted(download))
        await asyncio.sleep(ROUND_S)
    joining.cancel()
    assert not download.called

    pause = GuestRounds(get_guest(newcomer)).find_wait(mock.Mock()).reason  # That of a PC that has the model.
    for notice in (notices[0], pause):
        assert format_code(derive_code(newcomer.id)) in notice.text
        assert f"Your personal link {fate}. Post this code at https://example.org/t/1" in notice.hint


async def test_door_opens_for_a_number_or_a_time(cluster: Cluster, model: QuadraticModel) -> None:
    founder = await start_founder(cluster, model)
    for keys in (KEYS[:5], KEYS[5:10]):  # The same limit again admits as many again.
        await founder.admin.apply(Steer(Settings(door=Door(is_open=True, max_guests=3))))
        assert ask(founder, keys) == keys[:3]
        await asyncio.sleep(2 * ROUND_S)
        assert ask(founder, keys) == keys[:3]

    until_s = round(cluster.clock.time_s() + 60)
    await founder.admin.apply(Steer(Settings(door=Door(is_open=True, max_guests=1000, until_s=until_s))))
    num_decisions = len(founder.ledger.roster.decisions)
    for key in KEYS[10:30]:
        assert ask(founder, [key])
        await asyncio.sleep(MIN_SIGNING_PERIOD_S / 20)
    await asyncio.sleep(60)
    assert ask(founder, KEYS[10:40]) == KEYS[10:30] and len(founder.ledger.roster.decisions) <= num_decisions + 2

    await founder.admin.apply(Steer(Settings(door=Door(is_open=True, max_guests=5))))
    for key in KEYS[30:32]:  # The second comes in just before the door closes, and has no approval yet.
        assert ask(founder, [key])
        await asyncio.sleep(1)
    await founder.admin.apply(Steer(Settings(door=Door())))
    await asyncio.sleep(1)
    await founder.admin.apply(approve(KEYS[10]))
    await founder.admin.apply(select_guests(founder.ledger.records, GuestFilter(only_open_door=True), retract=False))
    assert ask(founder, KEYS[:40]) == [KEYS[10]]


async def test_guests_of_an_open_door_stay_until_they_are_banned_together(
    cluster: Cluster, model: QuadraticModel
) -> None:
    founder = await start_founder(cluster, model)
    approved, visitor = [SimulatedGuest(await cluster.start(number, founder, invite=None), model) for number in (1, 2)]
    await founder.admin.apply(approve(approved.node.id))
    await founder.admin.apply(Steer(Settings(door=Door(is_open=True))))
    await asyncio.gather(approved.train(2), visitor.train(2))
    await asyncio.sleep(2 * ROUND_S)
    assert ask(founder, KEYS[:1])

    await founder.admin.apply(Steer(Settings(door=Door())))
    assert ask(founder, [KEYS[0], visitor.node.id]) == [visitor.node.id]
    await founder.admin.apply(select_guests(founder.ledger.records, GuestFilter(only_open_door=True), retract=False))
    assert founder.ledger.roster.banned == {visitor.node.id}


@pytest.mark.parametrize("event", ["opening", "rollback"])
async def test_guests_of_a_run_of_version_3_count_as_approved(
    cluster: Cluster, model: QuadraticModel, event: str
) -> None:
    founder = await start_founder(cluster, model)
    veteran, invited, revoked, stranger = KEYS[:4]
    body = DecisionBody(
        run_id=cluster.run_id,
        seq=1,
        num_updates=0,
        guest_invites=(Invite("ada", invited), Invite("bo", revoked)),
        revocations=(Revocation(revoked),),
        steering=Steering(1, Settings(is_closed=False)),
    )
    await founder.admission.admit_decisions([sign_decision(body, cluster.genesis, ADMIN_KEY.private_key).wire])
    entries = [make_entry(key, 1) for key in (veteran, revoked)]
    record, delta = make_aggregate_update(0, 1, entries, run_id=cluster.run_id)
    assert await founder.publish(record, delta)
    assert ask(founder, [veteran, invited, revoked, stranger]) == [veteran, invited]

    await founder.admin.apply(Rollback(record.id) if event == "rollback" else Steer(Settings(door=Door(is_open=True))))
    assert founder.ledger.roster.guest_list.is_approved(veteran)


async def test_names_and_withdrawn_codes_cannot_be_used_again(cluster: Cluster) -> None:
    founder = await cluster.start(0)
    await founder.admin.apply(Approve((Approval(derive_code(peer_id(1)), "ada"),)))
    await founder.admin.apply(BanInvite("ada"))
    for action in (
        approve(peer_id(1)),
        Approve((Approval(derive_code(peer_id(2)), "default"),)),
        AddVoucher(replace(LINK, name="ada")),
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
