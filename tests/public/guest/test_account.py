"""A guest's trained tokens equal those credited, those on their way, and those not used."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import chain, repeat
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from spikemesh.public.aggregator.aggregator import Aggregator
from spikemesh.public.guest.account import ACCOUNT_KEY, TokenAccount
from spikemesh.public.protocol import Rejection
from spikemesh.public.status import describe_aggregator, describe_guest
from spikemesh.run.admin.history import list_members
from spikemesh.run.monitor.public_statistics import GuestStatistics
from testbed.simulator.cluster import USER_PAUSE
from testbed.simulator.fixtures import STEP_TOKENS
from testbed.simulator.guests import QuadraticModel, get_aggregator, get_guest
from testbed.simulator.history import InvariantViolation
from testbed.simulator.tokens import CAUSES, run_history
from tests.public.guest.test_guest import reject_all
from tests.public.guest.test_rounds import Guest
from tests.public.test_streaming import INTERVAL_S, ROUND_S, STEP_S, StreamingGuest, make_streaming_genesis, start
from tests.swarm.node.mesh import Mesh
from tests.thorough import IS_THOROUGH

pytestmark = pytest.mark.genesis(make_streaming_genesis())

ROUND_TOKENS = ROUND_S / STEP_S * STEP_TOKENS


def read_sum(guest: Guest) -> GuestStatistics:
    statistics = describe_guest(get_guest(guest.node))
    assert statistics.num_trained_tokens == guest.trainer.step * STEP_TOKENS
    return statistics


async def test_without_faults_every_token_is_credited_from_the_first_round_on(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder, guests = await start(mesh, model, tmp_path, steps_s=(STEP_S, 1.3, 1.5 * INTERVAL_S))
    for _ in range(100):
        await mesh.clock.sleep(ROUND_S / 13)
        for guest in guests:
            statistics = read_sum(guest)
            assert not statistics.unused_tokens and statistics.num_pending_tokens <= 1.6 * ROUND_TOKENS

    organizer = describe_aggregator(get_aggregator(founder), founder)
    assert organizer.used_share == 1 and not organizer.tokens.unused_tokens and not organizer.is_idle
    assert organizer.tokens.num_credited_tokens == founder.ledger.records.num_tokens
    num_trained = sum(guest.trainer.step for guest in guests) * STEP_TOKENS
    assert 0 <= num_trained - organizer.tokens.num_trained_tokens <= ROUND_TOKENS / 2, "the reports are a moment old"


@pytest.mark.parametrize(
    "genesis",
    [replace(make_streaming_genesis(budget_tokens=1500, round_tokens=200), num_fragments=count) for count in (1, 3)],
    ids=["whole", "fragments"],
)
async def test_guests_do_not_train_while_the_last_round_closes(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder, guests = await start(mesh, model, tmp_path)
    await asyncio.wait_for(asyncio.gather(*(guest.training for guest in guests)), timeout=12 * ROUND_S)
    await mesh.clock.sleep(ROUND_S)
    num_fragments = founder.ledger.genesis.num_fragments
    unsent_share = (num_fragments - 1) / (2 * num_fragments)
    for statistics in map(read_sum, guests):
        assert statistics.num_pending_tokens == 0 and statistics.unused_tokens.keys() <= {"finished"}
        assert statistics.num_unused_tokens == pytest.approx(unsent_share * ROUND_TOKENS, abs=1)


async def test_guest_and_organizer_see_what_a_killed_aggregator_has_lost(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    """Each kill takes the credit for two of a round's three fragments."""
    founder, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    for _ in range(3):
        await guest.wait_for_credit(mesh, num_rounds=4)
        await guest.wait_for_credit(mesh, num_rounds=4)
        await mesh.clock.sleep(2 * INTERVAL_S + 1)
        await mesh.stop(0)
        founder = await mesh.join(0, screening=model.screening)
    await mesh.clock.sleep(3 * ROUND_S)
    await guest.wait_for_credit(mesh)

    unused = read_sum(guest).unused_tokens
    assert unused == {"lost": pytest.approx(3 * 2 / 3 * ROUND_TOKENS, rel=0.2)}
    organizer = describe_aggregator(get_aggregator(founder), founder)
    assert organizer.tokens.unused_tokens == unused
    assert organizer.used_share < 0.9 and organizer.main_reason == "lost"


async def test_stretched_rounds_lose_nothing(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    close = Aggregator._close

    durations_s = chain([5 * ROUND_S], repeat(1.7 * INTERVAL_S))  # No receipt can foresee the first.

    async def close_slowly(*arguments: Any) -> bool:
        await asyncio.sleep(next(durations_s))
        return await close(*arguments)

    monkeypatch.setattr(Aggregator, "_close", close_slowly)
    founder, guests = await start(mesh, model, tmp_path, steps_s=(2.0, 3.0))
    for _ in range(100):
        await mesh.clock.sleep(ROUND_S / 3)
        assert not any(read_sum(guest).unused_tokens or read_sum(guest).notices for guest in guests)
    assert get_aggregator(founder).schedule.round_s > 3 * ROUND_S
    assert all(read_sum(guest).num_credited_updates >= 6 for guest in guests)
    assert not any(member.num_unused for member in list_members(founder.ledger.records))


async def test_one_rejected_fragment_costs_its_share_of_the_tokens(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    await mesh.clock.sleep(2 * ROUND_S + 1)
    with reject_all(founder, Rejection.HARMFUL):
        await mesh.clock.sleep(INTERVAL_S)
    await mesh.clock.sleep(2 * ROUND_S)
    statistics = read_sum(guest)
    assert statistics.unused_tokens == {"harmful": pytest.approx(ROUND_TOKENS / 3, abs=2)} and not statistics.notices
    organizer = describe_aggregator(get_aggregator(founder), founder)
    assert organizer.num_recent_tokens - organizer.num_recent_used_tokens == pytest.approx(ROUND_TOKENS / 3, abs=2)


async def test_aggregator_notices_when_nobody_trains(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    def is_idle() -> bool:
        return describe_aggregator(get_aggregator(founder), founder).is_idle

    founder = await mesh.join(0, screening=model.screening)
    assert is_idle()
    guest = StreamingGuest(await mesh.join(10, invite=None), 10, model, tmp_path, STEP_S)
    await guest.wait_for_credit(mesh, num_rounds=3)
    assert not is_idle()
    guest.pause = USER_PAUSE
    await mesh.wait_until(is_idle, timeout_s=8 * ROUND_S)


async def test_late_credit_corrects_what_was_given_up(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    founder, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    await mesh.clock.sleep(2 * ROUND_S + 2 * INTERVAL_S + 1)
    mesh.is_withheld = lambda digest: founder.ledger.records.find_by_delta(digest) is not None
    await mesh.clock.sleep(7 * ROUND_S)
    assert read_sum(guest).unused_tokens.keys() == {"lost"}
    assert describe_aggregator(get_aggregator(founder), founder).used_share < 1
    mesh.is_withheld = lambda digest: False
    await mesh.clock.sleep(6 * ROUND_S)
    assert not read_sum(guest).unused_tokens
    assert describe_aggregator(get_aggregator(founder), founder).used_share == 1


async def test_folder_without_an_account_begins_with_its_credit_and_its_unsent_work(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    _, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    await mesh.clock.sleep(3 * ROUND_S + 2)
    await guest.stop()
    await mesh.stop(10)
    mesh.disks["node-10"].set_value(ACCOUNT_KEY, b"")

    again = StreamingGuest(await mesh.join(10, invite=None), 10, model, tmp_path, STEP_S)
    await mesh.clock.sleep(3 * ROUND_S)
    assert not read_sum(again).unused_tokens and again.trainer.step > guest.trainer.step


@pytest.mark.long
def test_sum_holds_in_random_histories(caplog: pytest.LogCaptureFixture) -> None:
    events = sum(map(run_history, range(300) if IS_THOROUGH else (0, 3, 4, 8)), Counter[str]())
    assert events.keys() >= {*CAUSES, Rejection.FINISHED, "stopped guest", "partition", "late aggregate", "Retract"}
    assert not caplog.records  # A request handler that raised would have logged an error.


@pytest.mark.long
def test_histories_notice_an_account_that_is_not_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TokenAccount, "save", lambda _: None)
    with pytest.raises(InvariantViolation, match="have vanished"):
        run_history(0)
