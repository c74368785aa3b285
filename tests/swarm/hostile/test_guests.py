"""A sealer accepts a guest's update only if it is not harmful, directly and through a bucket."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import replace
from itertools import accumulate
from pathlib import Path

import pytest
from blake3 import blake3
from spikemesh.swarm.roles.guest_validator import MAX_QUEUED, TOLERANCE_NATS

from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.rounds.submission import QUIET_WAIT_S
from spikemesh.notices import Code
from spikemesh.swarm.crdt import WEIGHT_ONE
from spikemesh.swarm.crdt.moderation import BanKey, Retract, Rollback
from spikemesh.swarm.sync import repair
from spikemesh.swarm.sync.bucket.backend import BucketConfig
from tests.support.sealing import get_visible
from tests.support.sim.disk import MemoryBlobs
from tests.support.sim.fixtures import peer_id
from tests.swarm.hostile import runs
from tests.swarm.hostile.runs import (
    BACKENDS,
    FIRST_KEY,
    WEIGHT,
    Attacker,
    Backend,
    Run,
    compute_loss,
    make_step,
    run_scenario,
)
from tests.swarm.node.cluster import ROUND_TOKENS, NumpyTrainer, make_virtual_volunteer

GUEST = 20
HELPFUL = make_step(-0.05, seed=999)
ROUND_S = 2.0

pytestmark = pytest.mark.parametrize("backend", BACKENDS)


class ScriptedTrainer(NumpyTrainer):
    """A trainer whose updates are the given deltas, in order."""

    def __init__(self, deltas: Sequence[bytes]) -> None:
        super().__init__(seed=0, inner_steps=1)
        self._deltas = iter(deltas)

    def compute_update(self, num_workers: int, staleness: float) -> RoundResult:
        update = super().compute_update(num_workers, staleness)
        return replace(update, delta=next(self._deltas), weight=WEIGHT)


class Guest:
    """A real volunteer on a node without an invite. By default, it trains one round for each of `deltas`."""

    def __init__(self, run: Run, folder: Path, deltas: Sequence[bytes], num_rounds: int | None = None) -> None:
        self._run = run
        self.trainer = ScriptedTrainer(deltas)
        run.deltas |= {blake3(delta).digest(): delta for delta in deltas}
        self.worker = make_virtual_volunteer(
            run.nodes[GUEST],
            self.trainer,
            folder,
            num_rounds or len(deltas),
            spend_round=lambda: run.cluster.clock.sleep(ROUND_S),
        )

    async def train(self, timeout_s: float = 120.0) -> None:
        async with asyncio.timeout(timeout_s):
            await self.worker.run()
        await self._run.converge()

    @contextlib.asynccontextmanager
    async def training(self) -> AsyncIterator[None]:
        """Train during the block, and wait for the last round at its end."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.train())
            yield

    def assert_refused(self, reason: str) -> None:
        """Assert that the guest's status shows exactly one refusal, and that it includes `reason`."""
        statistics = self.worker.statistics()
        assert statistics.num_unpublished == 1
        (notice,) = (notice for notice in statistics.notices if notice.code == Code.UPDATE_NOT_MERGED)
        assert notice.fields["reason"].startswith("refused: ") and reason in notice.fields["reason"]


def run_public(scenario: Callable[[Run], Awaitable[None]], backend: Backend, *, has_budget: bool = False) -> None:
    """Run `scenario` with a sealer, a member that has trained one round, and a guest's node."""

    async def main(run: Run) -> None:
        await run.start(0)
        await run.start(1)
        await run.train()
        await run.start(GUEST, invite=None)
        await scenario(run)
        await run.converge()
        for node in run.nodes.values():
            run.assert_exact_sum(node)

    run_scenario(main, backend, is_public=True, has_budget=has_budget)


def measure_loss(run: Run) -> float:
    ledger = run.nodes[1].ledger
    return compute_loss(ledger.materialize(ledger.replica.accumulator)[:])


def test_helpful_updates_count_and_credit_the_guest(backend: Backend, tmp_path: Path) -> None:
    async def scenario(run: Run) -> None:
        loss_before = measure_loss(run)
        guest = Guest(run, tmp_path, [make_step(-0.05, seed) for seed in (901, 902)])
        await guest.train()
        updates = run.list_guest_updates()
        assert [(body.signer, body.worker, body.seq) for body in updates] == [
            (run.admin.id, peer_id(GUEST), seq) for seq in (1, 2)
        ]
        assert updates[0].guest == updates[1].guest
        assert measure_loss(run) - loss_before == pytest.approx(sum(body.loss_change or 0.0 for body in updates))
        assert measure_loss(run) < loss_before
        assert guest.worker.statistics().num_unpublished == 0

    run_public(scenario, backend)


def test_sealer_sets_the_weight_and_the_clock(backend: Backend) -> None:
    async def scenario(run: Run) -> None:
        attacker = Attacker(run, None)
        await attacker.wait_for_verdicts([attacker.sign(0, weight=WEIGHT_ONE, clock=1 << 40)])
        (body,) = run.list_guest_updates()
        assert (body.weight, body.clock) == (WEIGHT_ONE // 3, 1)
        assert (body.loss_change or 0.0) < 0

    run_public(scenario, backend)


@pytest.mark.parametrize(
    ("deltas", "reason"),
    [
        ([make_step(1e-4, seed=900), HELPFUL], "more than this node's earlier updates have gained"),
        ([HELPFUL, make_step(1.5 * TOLERANCE_NATS, seed=900)], "may together raise it by at most 0.02"),
        ([HELPFUL, HELPFUL], "already has this delta"),
        ([b"not a delta", HELPFUL], "delta"),
        ([bytes(100_000), HELPFUL], "but the limit is"),
    ],
    ids=["fresh key", "above the tolerance", "repeated", "malformed", "too large"],
)
def test_guest_sees_why_an_update_was_refused_and_goes_on(
    backend: Backend, tmp_path: Path, deltas: list[bytes], reason: str
) -> None:
    async def scenario(run: Run) -> None:
        await (guest := Guest(run, tmp_path, deltas)).train()
        assert [body.delta_hash for body in run.list_guest_updates()] == [blake3(HELPFUL).digest()]
        guest.assert_refused(reason)

    run_public(scenario, backend)


@pytest.mark.parametrize("loss", [math.nan, math.inf, -math.inf])
def test_update_with_a_loss_that_is_not_finite_is_refused(backend: Backend, tmp_path: Path, loss: float) -> None:
    async def scenario(run: Run) -> None:
        threshold = measure_loss(run) - 0.01
        run.evaluate = lambda theta: loss if compute_loss(theta) < threshold else compute_loss(theta)
        await (guest := Guest(run, tmp_path, [HELPFUL])).train()
        assert not run.list_guest_updates()
        guest.assert_refused("not finite")

    run_public(scenario, backend)


def test_guest_cannot_claim_more_than_a_round(backend: Backend) -> None:
    async def scenario(run: Run) -> None:
        attacker = Attacker(run, None)
        updates = [attacker.sign(key, num_tokens=ROUND_TOKENS + key) for key in (0, 1)]
        assert [verdict.state for verdict in await attacker.wait_for_verdicts(updates)] == ["accepted", "refused"]

    run_public(scenario, backend, has_budget=True)


def test_banned_guest_is_refused_and_told(backend: Backend, tmp_path: Path) -> None:
    async def scenario(run: Run) -> None:
        for key in (peer_id(GUEST), peer_id(FIRST_KEY)):
            await run.decide(BanKey(key))
        attacker = Attacker(run, None)
        (verdict,) = await attacker.wait_for_verdicts([attacker.sign(0)])
        assert (verdict.state, verdict.reason) == ("refused", "the admin has banned this node")
        assert run.admin.context.validator.num_refused == {peer_id(FIRST_KEY): 1}
        guest = Guest(run, tmp_path, [HELPFUL])
        with pytest.raises(TimeoutError):
            await guest.train(timeout_s=5)
        assert guest.worker.statistics().pause_reason.fields == {"role": "banned"}

    run_public(scenario, backend)


def test_guests_share_one_loss_budget(backend: Backend) -> None:
    """Several keys first earn large gains, and then spend them in steps that are each below the tolerance."""

    async def scenario(run: Run) -> None:
        attacker = Attacker(run, None)
        await attacker.wait_for_verdicts([attacker.sign(key, 1, loss_change=-0.1) for key in range(4)])
        await run.converge()
        lowest = measure_loss(run)
        harmful = [attacker.sign(key, seq, loss_change=0.3 * TOLERANCE_NATS) for key in range(4) for seq in (2, 3)]
        await attacker.wait_for_verdicts(harmful)
        await run.converge()
        assert TOLERANCE_NATS / 2 < measure_loss(run) - lowest <= TOLERANCE_NATS

    run_public(scenario, backend)


def test_guest_cannot_spend_the_gains_of_other_guests(backend: Backend) -> None:
    """An honest guest keeps lowering the loss, which frees the shared budget. The attacker has gained only once."""

    async def scenario(run: Run) -> None:
        attacker = Attacker(run, None)
        await attacker.wait_for_verdicts([attacker.sign(0, 1, loss_change=-0.025)])
        for seq in range(2, 7):
            await attacker.wait_for_verdicts([attacker.sign(1, seq, loss_change=-0.1)])
            await attacker.wait_for_verdicts([attacker.sign(0, seq, loss_change=0.01)])
        own = [body.loss_change or 0.0 for body in run.list_guest_updates() if body.worker == peer_id(FIRST_KEY)]
        assert len(own) > 1
        assert max(accumulate(own)) <= 0

    run_public(scenario, backend)


def test_delta_counts_once_under_any_key_even_after_a_retraction_and_a_restart(backend: Backend) -> None:
    async def scenario(run: Run) -> None:
        attacker = Attacker(run, None)
        members_delta = next(iter(run.deltas.values()))
        copies = [attacker.sign(key, delta=HELPFUL) for key in range(3)]
        await attacker.wait_for_verdicts([*copies, attacker.sign(3, delta=members_delta)])
        assert [body.delta_hash for body in run.list_guest_updates()] == [blake3(HELPFUL).digest()]
        await run.decide(Retract(tuple(get_visible(run.admin.ledger.records))))
        await run.stop(0)
        await run.start(0)
        await attacker.wait_for_verdicts([*copies, attacker.sign(4, delta=HELPFUL)])
        assert not run.list_guest_updates()

    run_public(scenario, backend)


def test_members_update_cannot_be_replayed_as_a_submission(backend: Backend) -> None:
    """The attacker reaches the sealer first. The update would count twice, and turn the member into a guest."""

    async def scenario(run: Run) -> None:
        record = run.sign(1, seq=2)
        (verdict,) = await Attacker(run, None).wait_for_verdicts([record])
        assert verdict.state == "refused"
        assert await run.nodes[1].publish(record, run.deltas[record.body.delta_hash])
        await run.converge()
        assert get_visible(run.admin.ledger.records).keys() == run.honest_ids | {record.id}

    run_public(scenario, backend)


def test_withheld_deltas_do_not_block_a_new_guest(backend: Backend, tmp_path: Path) -> None:
    async def scenario(run: Run) -> None:
        attacker = Attacker(run, None)
        records = [attacker.sign(key) for key in range(8)]
        attacker.withheld |= {record.body.delta_hash for record in records}
        await attacker.submit(records)
        await Guest(run, tmp_path, [HELPFUL]).train()
        assert [body.worker for body in run.list_guest_updates()] == [peer_id(GUEST)]

    run_public(scenario, backend)


def test_flood_is_bounded_and_does_not_delay_a_guest_that_has_helped(backend: Backend, tmp_path: Path) -> None:
    """After the guest's first update, fresh keys keep the queue full with submissions whose deltas are withheld."""

    async def scenario(run: Run) -> None:
        attacker = Attacker(run, None)
        validator = run.admin.context.validator
        assert validator is not None
        records = [attacker.sign(key) for key in range(MAX_QUEUED + 8)]
        attacker.withheld |= {record.body.delta_hash for record in records}
        guest = Guest(run, tmp_path, [make_step(-0.05, seed) for seed in (901, 902, 903)])
        async with guest.training():
            await run.cluster.wait_until(lambda: bool(run.list_guest_updates()), timeout_s=20)
            for _ in range(8):
                await attacker.submit(records)
                assert validator.num_queued <= MAX_QUEUED
                await run.cluster.clock.sleep(ROUND_S)
            assert len(run.list_guest_updates()) == 3

    run_public(scenario, backend)


def test_guest_waits_for_an_absent_sealer_while_members_train(backend: Backend, tmp_path: Path) -> None:
    async def scenario(run: Run) -> None:
        await run.stop(0)
        async with (guest := Guest(run, tmp_path, [HELPFUL, make_step(-0.05, seed=901)])).training():
            await run.cluster.clock.sleep(QUIET_WAIT_S + 10)
            await run.train()
            assert guest.worker.statistics().pause_reason.code == Code.PAUSED_FOR_VERDICT
            assert get_visible(run.nodes[1].ledger.records).keys() == run.honest_ids
            await run.start(0)
        assert len(run.list_guest_updates()) == 2

    run_public(scenario, backend)


def test_rollback_discards_the_update_that_a_guest_is_waiting_for(backend: Backend, tmp_path: Path) -> None:
    """The admin rolls back while its node is cut off, so the submission arrives afterward."""

    async def scenario(run: Run) -> None:
        await run.stop(0)
        guest = Guest(run, tmp_path, [HELPFUL, make_step(-0.05, seed=901)], num_rounds=1)
        async with guest.training():
            await run.cluster.clock.sleep(2 * ROUND_S)
            offline = await run.cluster.start(0)
            assert offline.admin is not None
            await offline.admin.apply(Rollback(next(iter(offline.ledger.records)).id))
            await run.cluster.stop(0)
            await run.start(0)
        assert guest.trainer.num_resets == 1
        assert [body.rollback_id != 0 for body in run.list_guest_updates()] == [True]
        assert run.admin.ledger.records.find_by_delta(blake3(HELPFUL).digest()) is None
        attacker = Attacker(run, None)
        (verdict,) = await attacker.wait_for_verdicts([attacker.sign(0, rollback_id=0)])
        assert (verdict.state, verdict.reason) == ("refused", "the run was rolled back after this round began")

    run_public(scenario, backend)


def test_guest_that_trains_alone_is_not_slowed_by_idle_polling(
    backend: Backend, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody else publishes, so the submissions must keep the sealer from polling its bucket ever more rarely."""
    monkeypatch.setattr(runs, "BUCKET", BucketConfig(period_s=1.0, max_period_s=64.0))

    async def scenario(run: Run) -> None:
        await Guest(run, tmp_path, [make_step(-0.01, seed) for seed in range(900, 910)]).train(
            timeout_s=10 * 4 * ROUND_S
        )

    run_public(scenario, backend)


@pytest.mark.parametrize("damage", [MemoryBlobs.delete, MemoryBlobs.flip_bit])
def test_guest_whose_delta_is_lost_continues_with_the_next_round(
    backend: Backend, damage: Callable[[MemoryBlobs, bytes], None], tmp_path: Path
) -> None:
    async def scenario(run: Run) -> None:
        await run.cluster.clock.sleep(2 * repair.PERIOD_S)  # The first scrub is over, and the next is a day away.
        ledger = run.nodes[GUEST].ledger
        lost = run.sign(GUEST, invite=None)
        ledger.set_submission(lost, run.deltas[lost.body.delta_hash])
        damage(ledger.store.blobs, lost.body.delta_hash)
        await asyncio.wait_for(Guest(run, tmp_path, [HELPFUL]).train(), 10 * QUIET_WAIT_S)
        assert [body.delta_hash for body in run.list_guest_updates()] == [blake3(HELPFUL).digest()]

    run_public(scenario, backend)
