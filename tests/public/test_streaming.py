"""Guests train through the real step hook, and send each fragment once per round, whatever happens to their run."""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from spikemesh.diloco.outer.result import StepReport
from spikemesh.diloco.rounds import saved_state
from spikemesh.public.aggregator.slots import TRIAL_ROUNDS
from spikemesh.public.fragments import split_model
from spikemesh.public.guest.state import Obstacle
from spikemesh.public.protocol import Receipt, Rejection
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.screening import Screening
from spikemesh.public.signs import Selection
from spikemesh.public.status import describe_guest
from spikemesh.run.config.link import Link
from spikemesh.run.folder import OPTIMIZER
from spikemesh.swarm.codec import open_delta
from spikemesh.swarm.crdt import Genesis, Settings, Update
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, Rollback, Steer
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.gossip import GossipConfig
from testbed.simulator.cluster import get_digests
from testbed.simulator.fixtures import NUM_COORDINATES, STEP_TOKENS
from testbed.simulator.guests import QuadraticModel, SimulatedGuest, get_aggregator, get_guest, get_obstacle
from testbed.simulator.public_swarm import SCALE, Costs, PublicSwarm, Setup, scale_limits
from tests.public.aggregator.test_aggregator import add_second_aggregator
from tests.public.guest.test_rounds import Guest, make_genesis
from tests.swarm.node.mesh import Mesh

NUM_FRAGMENTS = 3
ROUND_S = 24.0
INTERVAL_S = ROUND_S / NUM_FRAGMENTS
STEP_S = 0.5

SIGNAL = 0.75
"""A fragment of the toy model has only 100 values, which need this much of the gradient for a safe score."""


def make_streaming_genesis(**fields: object) -> Genesis:
    return replace(make_genesis(), round_s=ROUND_S, num_fragments=NUM_FRAGMENTS, **fields)


pytestmark = pytest.mark.genesis(make_streaming_genesis())


class StreamingGuest(Guest):
    """Each of its rounds has the same size and the same share of noise, however many steps it has."""

    def __init__(self, node: Node, number: int, model: QuadraticModel, folder: Path, step_s: float) -> None:
        super().__init__(node, number, model, folder, step_s)
        trainer = self.trainer
        scale = np.float32(min(1.0, step_s / ROUND_S) ** 0.5)

        def train_step(progress: float) -> StepReport:
            changes = model.make_changes(trainer.live, number << 20 | trainer.step, SIGNAL * scale)
            trainer.live = trainer.live + scale * changes
            trainer.step += 1
            return StepReport(loss=1.0, num_tokens=STEP_TOKENS)

        trainer.train_step = train_step


async def start(
    mesh: Mesh, model: QuadraticModel, folder: Path, steps_s: tuple[float, ...] = (STEP_S, STEP_S)
) -> tuple[Node, list[Guest]]:
    founder = await mesh.join(0, screening=model.screening)
    guests = []
    for number, step_s in enumerate(steps_s, start=10):
        guests.append(StreamingGuest(await mesh.join(number, invite=None), number, model, folder, step_s))
    return founder, guests


def list_aggregates(node: Node) -> list[Update]:
    """Return the aggregates that count, oldest first."""
    records = node.ledger.records
    return [record.body for record in records.iter_newest(len(records))][::-1]


def count_steps_per_round(step_s: float = STEP_S) -> float:
    return ROUND_S / step_s


async def test_fragments_take_turns_and_each_token_counts_once(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder, guests = await start(mesh, model, tmp_path, steps_s=(STEP_S, 1.3, 1.3))
    await mesh.clock.sleep(8 * ROUND_S + 1)

    aggregates = list_aggregates(founder)
    assert [(each.round, each.fragment) for each in aggregates] == [(r, f) for r in range(1, 9) for f in range(3)]
    assert [len(each.counts) for each in aggregates] == [0, 0, len(guests)] * 8
    spans = [fragment.span for fragment in split_model(founder.ledger.genesis.tensors, NUM_FRAGMENTS)]
    for aggregate in aggregates:
        blob = founder.ledger.store.blobs.get(aggregate.delta_hash)
        indices = open_delta(blob, num_coordinates=NUM_COORDINATES).unpack().indices
        assert spans[aggregate.fragment].start <= indices[0] and indices[-1] < spans[aggregate.fragment].stop

    assert model.num_gradients == 8, "one per round"
    for guest, step_s in zip(guests, (STEP_S, 1.3, 1.3), strict=True):
        assert guest.trainer.step >= 8 * count_steps_per_round(step_s) - 1, "it has never waited"
        later_tokens = sum(each.find_entry(guest.node.id).num_tokens for each in aggregates[5::3])
        assert later_tokens / STEP_TOKENS == pytest.approx(7 * count_steps_per_round(step_s), abs=2)
        statistics = describe_guest(get_guest(guest.node))
        assert (statistics.num_credited_updates, statistics.num_unused_tokens) == (8, 0)
        assert guest.worker.rounds.num_completed == 8
        delay = get_guest(guest.node).outbox.newest.body.delay
        assert 1 / 8 / NUM_FRAGMENTS <= delay <= 1 / 8 / NUM_FRAGMENTS + 3 * step_s / ROUND_S
    assert model.compute_loss(founder.ledger.materialize(founder.ledger.replica.accumulator)) < 1


async def test_only_fast_guests_are_told_to_combine_batches(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    _, guests = await start(mesh, model, tmp_path, steps_s=(ROUND_S / 40, ROUND_S / 40, ROUND_S / 40, ROUND_S / 8))
    await mesh.clock.sleep(8 * ROUND_S)
    assert [guest.trainer.learner.batches_per_step for guest in guests] == [2, 2, 2, 1]


@pytest.mark.parametrize("step_s", [1.5 * INTERVAL_S, 1.7 * ROUND_S])
async def test_guest_with_long_steps_sends_every_fragment(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, step_s: float
) -> None:
    _, (slow,) = await start(mesh, model, tmp_path, steps_s=(step_s,))
    await mesh.clock.sleep(12 * ROUND_S + 1)
    assert slow.trainer.step >= 12 * count_steps_per_round(step_s) - 1
    assert slow.num_credited_steps >= slow.trainer.step - 1 - count_steps_per_round(step_s)


async def test_fragment_that_misses_its_cohort_waits_for_the_next_round(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    await mesh.clock.sleep(INTERVAL_S + 1)
    await guest.submit(fragment=0)
    await guest.train(num_rounds=3)
    await mesh.clock.sleep(2)
    assert [each.fragment for each in list_aggregates(founder)] == [1, 2, 0] * 3 + [1]
    assert set(get_aggregator(founder).queue.log.recent) == {None}


async def test_fragments_before_and_after_a_pause_are_different_updates(mesh: Mesh, model: QuadraticModel) -> None:
    await mesh.join(0, screening=model.screening)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    for fragment in range(NUM_FRAGMENTS):
        await guest.submit(fragment)
        await mesh.clock.sleep(ROUND_S + INTERVAL_S)
    statistics = describe_guest(get_guest(guest.node))
    assert statistics.num_submitted == statistics.num_credited_updates == NUM_FRAGMENTS


async def test_round_is_listed_although_its_last_cohort_is_empty(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    await guest.submit(fragment=0, num_tokens=3)
    await mesh.clock.sleep(2 * ROUND_S)
    first, listing = list_aggregates(founder)
    assert (first.aggregate, listing.counts, listing.num_tokens) == ((), {guest.node.id: 1}, 1)
    assert not get_guest(guest.node).account.report().unused


@pytest.mark.parametrize("fields", [{"fragment": NUM_FRAGMENTS}, {"delta_bytes": 1000}, {"fragment": 0, "seq": 1}])
async def test_fragment_that_does_not_fit_or_comes_again_is_not_downloaded(
    mesh: Mesh, model: QuadraticModel, fields: dict[str, int]
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    record = await guest.submit(fragment=1)
    await mesh.clock.sleep(1)
    queue = get_aggregator(founder).queue
    receipt = queue._submit(replace(record.body, **{"seq": 2} | fields), was_downloaded=False)
    assert receipt.state == "judged" and receipt.outcomes[-1].rejection in (Rejection.INVALID, Rejection.COPY)
    assert queue.waiting == [record.body] and not queue.downloading


async def test_stopping_aggregator_publishes_what_it_has_and_continues_the_round(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder, guests = await start(mesh, model, tmp_path)
    await mesh.clock.sleep(2 * ROUND_S + 2 * INTERVAL_S - 0.2)
    assert {update.fragment for update in get_aggregator(founder).queue.waiting} == {1}
    await founder.extension.hand_over()
    await mesh.stop(0)
    assert [(each.fragment, len(each.counts)) for each in list_aggregates(founder)[-3:]] == [(0, 0), (1, 0), (1, 2)]

    founder = await mesh.join(0, screening=model.screening)
    await mesh.clock.sleep(3 * ROUND_S + INTERVAL_S + 1)
    assert [each.fragment for each in list_aggregates(founder)[9:]] == [2] + [0, 1, 2] * 3
    for guest in guests:
        assert guest.trainer.step - guest.num_credited_steps <= count_steps_per_round() / 2


@pytest.mark.long
@pytest.mark.parametrize("has_second_aggregator", [False, True])
async def test_killed_aggregator_costs_at_most_a_round_of_credit(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, has_second_aggregator: bool
) -> None:
    founder, guests = await start(mesh, model, tmp_path, steps_s=(STEP_S,) * 4)
    if has_second_aggregator:
        founder = await add_second_aggregator(mesh, model)
    await mesh.clock.sleep(4 * ROUND_S + 2 * INTERVAL_S + 1)
    await mesh.stop(0)
    if not has_second_aggregator:
        await mesh.clock.sleep(10 * ROUND_S)
        founder = await mesh.join(0, screening=model.screening)
    await mesh.clock.sleep(6 * ROUND_S)

    await guests[0].wait_for_credit(mesh, num_rounds=3)
    for guest in guests:
        assert guest.trainer.step - guest.num_credited_steps <= 1.7 * count_steps_per_round()
        assert guest.worker.rounds.pause_reason is None
    assert all(record.share for record in founder.ledger.records.iter_newest(100))


@pytest.mark.parametrize("is_killed", [False, True])
async def test_restarted_aggregator_does_not_merge_a_fragment_again(
    mesh: Mesh, model: QuadraticModel, is_killed: bool
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    await mesh.clock.sleep(INTERVAL_S - 1)
    await guest.submit(fragment=0)
    await mesh.clock.sleep(1.5)
    assert len(list_aggregates(founder)) == 1 and get_guest(guest.node).outbox.unsent
    if not is_killed:
        await founder.extension.hand_over()
    await mesh.stop(0)

    founder = await mesh.join(0, screening=model.screening)
    await mesh.wait_until(lambda: not get_guest(guest.node).outbox.unsent, timeout_s=ROUND_S)
    await guest.submit(fragment=1)
    await mesh.clock.sleep(2 * ROUND_S)
    changes = [each.fragment for each in list_aggregates(founder) if each.loss_change is not None]
    assert changes == [0, 1]


async def test_cohort_that_cannot_be_screened_is_dropped_at_its_second_turn(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    close_cohort = Screening.close_cohort
    poisoned = list[Update]()
    failures = list[float]()

    def fail_on_one_cohort(screening: Screening, updates: list[Submitted], *args: Any, **options: Any) -> Any:
        if not poisoned:
            poisoned.append(updates[0].update)
        if updates[0].update in poisoned:
            failures.append(mesh.clock.monotonic_s())
            raise MemoryError
        return close_cohort(screening, updates, *args, **options)

    monkeypatch.setattr(Screening, "close_cohort", fail_on_one_cohort)
    founder, _ = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    await mesh.clock.sleep(15 * ROUND_S)
    assert len(failures) <= 2
    assert [each.fragment for each in list_aggregates(founder)[-3:]].count(0) == 1


async def test_key_that_always_has_noise_waiting_loses_its_slot(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    hostile = SimulatedGuest(await mesh.join(10, invite=None), model, signal=-SIGNAL)
    holders = get_aggregator(founder).queue.slots.holders
    has_slot = []
    await mesh.clock.sleep(INTERVAL_S + 1)
    for _ in range(4 + TRIAL_ROUNDS):
        await hostile.submit(fragment=0)
        await mesh.clock.sleep(2 * INTERVAL_S - 1 + 1e-3)
        has_slot.append(hostile.node.id in holders)
        await mesh.clock.sleep(INTERVAL_S + 1 - 1e-3)
    assert has_slot[0] and not all(has_slot)


async def test_guest_is_told_if_most_of_its_fragments_are_rejected(mesh: Mesh, model: QuadraticModel) -> None:
    await mesh.join(0, screening=model.screening)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    for _ in range(3):
        await guest.submit(fragment=0)
        await guest.submit(fragment=1, delta_bytes=1000)  # That is too large.
        await guest.submit(fragment=2, delta_bytes=1000)
        await mesh.clock.sleep(ROUND_S)
    await mesh.clock.sleep(INTERVAL_S)
    assert guest.num_used == 3 and describe_guest(get_guest(guest.node)).notices


async def test_latency_does_not_make_a_guest_late(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    founder, (guest,) = await start(mesh, model, tmp_path, steps_s=(0.1,))
    contact = get_guest(guest.node)._contact
    ask = contact.ask

    async def ask_slowly(*arguments: Any, **options: Any) -> Receipt | None:
        await asyncio.sleep(INTERVAL_S / 10)
        receipt = await ask(*arguments, **options)
        await asyncio.sleep(INTERVAL_S / 10)
        return receipt

    contact.ask = ask_slowly
    await mesh.clock.sleep(5 * ROUND_S + 1)
    assert [each.fragment for each in list_aggregates(founder)[-12:]] == [0, 1, 2] * 4


async def test_guest_pauses_if_it_lacks_earlier_aggregates_although_it_has_the_newest(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))

    def is_early_fragment(digest: bytes) -> bool:
        return any(each.delta_hash == digest and not each.ends_round for each in list_aggregates(founder))

    mesh.is_withheld = is_early_fragment
    await mesh.wait_until(lambda: get_obstacle(guest.node) is Obstacle.BEHIND, timeout_s=5 * ROUND_S)
    assert len(list_aggregates(guest.node)) >= 3
    mesh.is_withheld = lambda digest: False
    await mesh.wait_until(lambda: get_obstacle(guest.node) is None, timeout_s=5 * ROUND_S)


async def test_guest_saves_its_state_only_when_it_stops(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    _, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    states = tmp_path / "10" / OPTIMIZER
    await mesh.clock.sleep(2 * ROUND_S + INTERVAL_S + 3)
    assert not list(states.iterdir())
    await guest.stop()
    local_update = guest.trainer.live - guest.trainer.base

    again = StreamingGuest(guest.node, 10, model, tmp_path, STEP_S)
    await asyncio.sleep(STEP_S / 2)
    np.testing.assert_allclose(again.trainer.live - again.trainer.base, local_update, atol=1e-6)
    await mesh.clock.sleep(INTERVAL_S)
    claimed_steps = get_guest(guest.node).outbox.newest.body.num_tokens / STEP_TOKENS
    assert claimed_steps == pytest.approx(count_steps_per_round(), abs=3)
    assert not list(states.iterdir()), "after a crash, that state would send the same changes again"
    await mesh.clock.sleep(2 * ROUND_S)
    statistics = describe_guest(get_guest(guest.node))
    assert (statistics.num_credited_updates, statistics.num_unused_tokens) == (4, 0)


async def test_guest_that_stops_twice_never_has_two_states(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    await mesh.clock.sleep(ROUND_S + 3)
    await guest.stop()
    again = StreamingGuest(guest.node, 10, model, tmp_path, STEP_S)
    await asyncio.sleep(1.5 * STEP_S)
    states = tmp_path / "10" / OPTIMIZER
    assert list(states.iterdir())
    others = []
    monkeypatch.setattr(saved_state, "write_file_atomic", lambda *_, **__: others.append(list(states.iterdir())))
    await again.stop()
    assert others == [[]]


@pytest.mark.parametrize("action", ["rollback", "ban", "steer"])
async def test_decision_in_the_middle_of_a_round_costs_only_the_work_that_it_removes(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, action: str
) -> None:
    founder, (guest, other) = await start(mesh, model, tmp_path)
    await mesh.clock.sleep(3 * ROUND_S + 2 * INTERVAL_S + 1)
    records = founder.ledger.records
    (first_of_round,) = (each for each in records.iter_newest(9) if (each.body.round, each.body.fragment) == (4, 0))
    actions = {
        "rollback": Rollback(first_of_round.id),
        "ban": BanKey(other.node.id),
        "steer": Steer(Settings(learning_rate=1.0)),
    }
    await founder.admin.apply(actions[action])
    before = guest.num_credited_steps
    await mesh.clock.sleep(INTERVAL_S)

    assert (other.node.id in list_aggregates(founder)[-1].counts) == (action != "ban")
    num_credited = guest.num_credited_steps - before
    if action == "rollback":  # Only the last fragment counts, with the steps since then.
        assert 0 < num_credited <= INTERVAL_S / STEP_S / NUM_FRAGMENTS
    else:
        assert num_credited == pytest.approx(count_steps_per_round(), abs=2)
    await mesh.clock.sleep(2 * ROUND_S)
    assert Counter(each.fragment for each in list_aggregates(founder)[-6:]) == {0: 2, 1: 2, 2: 2}


@pytest.mark.genesis(make_streaming_genesis(budget_tokens=400 * STEP_TOKENS, round_tokens=100 * STEP_TOKENS))
async def test_run_ends_with_every_fragment_merged(mesh: Mesh, model: QuadraticModel, tmp_path: Path) -> None:
    founder, guests = await start(mesh, model, tmp_path)
    await asyncio.wait_for(asyncio.gather(*(guest.training for guest in guests)), timeout=8 * ROUND_S)
    await mesh.clock.sleep(2 * ROUND_S)
    aggregates = list_aggregates(founder)
    assert founder.ledger.records.is_budget_spent and aggregates[-1].ends_round
    assert Counter(each.fragment for each in aggregates) == {0: 5, 1: 5, 2: 5}
    assert not get_aggregator(founder).queue.waiting
    assert all(get_digests(guest.node) == get_digests(founder) for guest in guests)


@pytest.mark.genesis(make_streaming_genesis(budget_tokens=64 * 12 * STEP_TOKENS, round_tokens=STEP_TOKENS))
async def test_guest_that_is_faster_than_the_limit_spreads_its_steps_over_the_round(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    _, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    await mesh.clock.sleep(ROUND_S + INTERVAL_S / 2)
    steps = []
    for _ in range(2 * NUM_FRAGMENTS + 1):
        steps.append(guest.trainer.step)
        await mesh.clock.sleep(INTERVAL_S)
    assert set(np.diff(steps)) == {12 // NUM_FRAGMENTS}


@pytest.fixture
def screened(monkeypatch: pytest.MonkeyPatch) -> list[Update]:
    """The fragments that aggregators have screened, oldest first."""
    close_cohort = Screening.close_cohort
    fragments = list[Update]()

    def note_and_close(screening: Screening, updates: list[Submitted], *args: Any, **options: Any) -> Any:
        fragments.extend(submitted.update for submitted in updates)
        return close_cohort(screening, updates, *args, **options)

    monkeypatch.setattr(Screening, "close_cohort", note_and_close)
    return fragments


async def wait_for_middle_fragment(mesh: Mesh, guest: Guest, stage: str) -> None:
    """Wait until the guest's middle fragment is "unsent", is "downloaded" without a receipt, or is "merged"."""
    fragment = NUM_FRAGMENTS // 2
    outbox = get_guest(guest.node).outbox
    aggregator = mesh.nodes[0]

    def has_fragment(updates: Iterable[Update]) -> bool:
        return any(update.fragment == fragment for update in updates)

    if stage == "unsent":
        mesh.is_withheld = lambda digest: any(
            record.body.delta_hash == digest and record.body.fragment == fragment for record in outbox.unsent
        )
    await mesh.wait_until(lambda: has_fragment(record.body for record in outbox.unsent), timeout_s=ROUND_S)
    if stage == "downloaded":
        await mesh.wait_until(lambda: has_fragment(get_aggregator(aggregator).queue.waiting), timeout_s=1)
        assert outbox.unsent
    elif stage == "merged":
        await mesh.wait_until(lambda: not outbox.unsent, timeout_s=INTERVAL_S)
        assert has_fragment(list_aggregates(aggregator)[-1:])
    mesh.is_withheld = lambda digest: False


@pytest.mark.parametrize("down_s", [0.0, 2 * ROUND_S + 5])
@pytest.mark.parametrize("stage", ["unsent", "downloaded", "merged"])
async def test_killed_guest_sends_nothing_twice_and_contributes_again(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, screened: list[Update], stage: str, down_s: float
) -> None:
    founder, (guest,) = await start(mesh, model, tmp_path / "killed", steps_s=(STEP_S,))
    await mesh.clock.sleep(2 * ROUND_S + 3)
    await wait_for_middle_fragment(mesh, guest, stage)
    last_signed = get_guest(guest.node).outbox.newest.body
    shutil.copytree(tmp_path / "killed", tmp_path / "restarted")  # A kill leaves no time to save anything.
    await mesh.stop(10)
    await guest.stop()
    await mesh.clock.sleep(down_s)

    again = StreamingGuest(await mesh.join(10, invite=None), 11, model, tmp_path / "restarted", STEP_S)
    await mesh.clock.sleep(3 * ROUND_S)
    await again.wait_for_credit(mesh)

    numbers = [(update.seq, update.fragment) for update in screened]
    assert len(numbers) == len(set(numbers))
    num_steps = guest.trainer.step + again.trainer.step
    for index in range(NUM_FRAGMENTS):
        assert sum(update.num_tokens for update in screened if update.fragment == index) <= num_steps * STEP_TOKENS
    assert 0 <= num_steps - again.num_credited_steps <= 1.5 * count_steps_per_round()
    assert [each.fragment for each in list_aggregates(founder)[-6:]] == [0, 1, 2] * 2
    statistics = describe_guest(get_guest(again.node))
    assert not statistics.notices
    assert statistics.unused_tokens.keys() <= {"not saved"}
    assert statistics.num_credited_updates == len({update.seq for update in screened})
    assert last_signed in screened


@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("trouble", ["partition", "clean stop"])
async def test_fragment_that_one_aggregator_has_downloaded_goes_to_no_other(
    mesh: Mesh, model: QuadraticModel, screened: list[Update], trouble: str, restarts: bool
) -> None:
    """The guest loses its aggregator before it learns that the download has ended."""
    first = await mesh.join(0, screening=model.screening)
    second = await add_second_aggregator(mesh, model)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    await guest.train(num_rounds=2)
    await mesh.clock.sleep(2 * ROUND_S)
    assert {each.signer for each in list_aggregates(second)} == {first.id}

    record = await guest.submit(fragment=0)
    await mesh.wait_until(lambda: record.body in get_aggregator(first).queue.waiting, timeout_s=1)
    assert get_guest(guest.node).outbox.unsent
    if trouble == "partition":
        mesh.split(0)
    else:
        mesh.running[0].cancel()
        await get_aggregator(first).hand_over()
    if restarts:
        await mesh.stop(10)
        guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    await asyncio.wait_for(guest.train(num_rounds=3), timeout=20 * ROUND_S)
    await mesh.clock.sleep(ROUND_S)

    assert screened.count(record.body) == 1
    assert list_aggregates(second)[-1].signer == second.id, "the guest has moved on"


async def test_restarted_aggregator_does_not_merge_a_fragment_again_whose_clock_is_ahead(
    mesh: Mesh, model: QuadraticModel, screened: list[Update]
) -> None:
    """A guest's clock is ahead if it has records that its aggregator lacks."""
    founder = await mesh.join(0, screening=model.screening)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    await guest.train(num_rounds=2)
    await mesh.clock.sleep(2 * ROUND_S)
    record = await guest.submit(fragment=0, clock=founder.ledger.records.next_clock + 10)
    await mesh.wait_until(lambda: record.body in get_aggregator(founder).queue.waiting, timeout_s=1)
    mesh.running[0].cancel()
    await get_aggregator(founder).hand_over()
    await mesh.stop(0)
    assert get_guest(guest.node).outbox.unsent

    await mesh.join(0, screening=model.screening)
    await mesh.clock.sleep(3 * ROUND_S)
    assert screened.count(record.body) == 1
    assert not get_guest(guest.node).outbox.unsent


async def test_stopping_guest_delivers_each_fragment_to_an_aggregator_that_may_have_it(
    mesh: Mesh, model: QuadraticModel, screened: list[Update]
) -> None:
    """Its second choice has begun to download the first fragment."""
    await mesh.join(0, screening=model.screening)
    second = await add_second_aggregator(mesh, model)
    guest = SimulatedGuest(await mesh.join(10, invite=None), model, signal=SIGNAL)
    await guest.train(num_rounds=2)
    await mesh.clock.sleep(2 * ROUND_S)
    mesh.running[10].cancel()
    records = [await guest.submit(fragment) for fragment in range(NUM_FRAGMENTS)]
    assert await get_guest(guest.node).outbox.release(records[0].body.delta_hash, second.id)

    await get_guest(guest.node).flush(timeout_s=15)
    await mesh.clock.sleep(2 * ROUND_S)
    assert [screened.count(record.body) for record in records] == [1] * NUM_FRAGMENTS


@pytest.mark.parametrize("has_invite", [False, True], ids=["named", "invited"])
@pytest.mark.parametrize("stage", ["unsent", "downloaded"])
async def test_guest_that_becomes_a_member_in_the_middle_of_a_round_keeps_its_credit(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, screened: list[Update], stage: str, has_invite: bool
) -> None:
    founder, (guest,) = await start(mesh, model, tmp_path, steps_s=(STEP_S,))
    await mesh.clock.sleep(2 * ROUND_S + 3)
    await wait_for_middle_fragment(mesh, guest, stage)
    last_signed = get_guest(guest.node).outbox.newest.body
    if has_invite:
        await guest.stop()
        await mesh.stop(10)
        guest = StreamingGuest(await mesh.join(10), 10, model, tmp_path, STEP_S)
    else:
        await mesh.decide(AddSealer(guest.node.id))
    await mesh.clock.sleep(ROUND_S + 1)
    await guest.stop()
    await mesh.settle()

    updates = list_aggregates(founder)
    own = [update for update in updates if update.signer == guest.node.id]
    assert [update.seq for update in own] == [last_signed.seq + 1 + index for index in range(len(own))]
    assert len(own) > 3 and {update.fragment for update in own} == {0}
    assert screened[-1].seq <= last_signed.seq and not get_guest(guest.node).outbox.unsent
    entry = [update for update in updates if update.signer == founder.id][-1].find_entry(guest.node.id)
    claimed_tokens = sum(update.num_tokens for update in screened if update.seq == entry.seq)
    assert entry.seq == screened[-1].seq and entry.num_tokens == pytest.approx(claimed_tokens / NUM_FRAGMENTS, abs=1)
    assert guest.num_credited_steps <= guest.trainer.step
    assert founder.ledger.records.get_latest(guest.node.id).seq == own[-1].seq
    assert not [event for event in mesh.find_events(10) if event.level == "warning"]


async def test_guest_with_a_slow_uplink_sends_some_signs_of_every_fragment_in_time(
    tmp_path: Path, screened: list[Update]
) -> None:
    """All its signs would take more than a round. The toy model of the other tests is too small to send a part of."""
    round_s = 240.0
    step_s = 4.0
    num_coordinates = 30_000
    setup = Setup(
        num_parameters=SCALE * num_coordinates,
        num_aggregators=1,
        round_s=round_s,
        num_fragments=NUM_FRAGMENTS,
        guest_links=(Link(upload_mbit=1, download_mbit=50),),
        costs=Costs(close_s=1.0, merge_s=0.1),
    )
    has_slot = []
    with scale_limits():
        async with PublicSwarm(setup, gossip=GossipConfig(period_s=30.0), num_chunks=1) as swarm:
            (aggregator,) = swarm.aggregators
            guest = StreamingGuest(await swarm.start_node(), 10, swarm.model, tmp_path, step_s)
            guest.trainer.outer.reset(swarm.theta0)
            for _ in range(6 * NUM_FRAGMENTS):
                await asyncio.sleep(round_s / NUM_FRAGMENTS)
                has_slot.append(guest.node.id in get_aggregator(aggregator).queue.slots.holders)
            statistics = describe_guest(get_guest(guest.node))
            aggregates = list_aggregates(aggregator)
            await guest.stop()

    assert all(has_slot) and statistics.num_unused_tokens == 0
    assert guest.trainer.step >= 6 * round_s / step_s - 1, "it has never waited"
    all_bytes = Selection().count_bytes(num_coordinates // NUM_FRAGMENTS)
    assert all(all_bytes / 16 < update.delta_bytes < all_bytes / 3 for update in screened)
    later = [each for each in aggregates if 3 < each.round <= 6]  # It has joined too late for a first cohort.
    assert [each.fragment for each in later] == [0, 1, 2] * 3
    for listing in later[2::NUM_FRAGMENTS]:
        assert listing.num_tokens / STEP_TOKENS == pytest.approx(round_s / step_s, abs=2)


async def test_slow_start_does_not_cost_the_first_round(mesh: Mesh, model: QuadraticModel) -> None:
    await mesh.join(0, screening=model.screening)
    guest = get_guest(await mesh.join(10, invite=None))
    guest.set_training(True)
    await mesh.clock.sleep(1.1 * ROUND_S)
    assert min(guest.state.due_s) > mesh.clock.boottime_s() - INTERVAL_S / 2

    guest.note_step()
    await mesh.clock.sleep(1.1 * ROUND_S)
    assert max(guest.state.due_s) < mesh.clock.boottime_s(), "after a long step, all fragments are due"
