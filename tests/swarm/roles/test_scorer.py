"""Sealers score the merged model from time to time, and every node gets the same validation curve."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.errors import DataError
from spikemesh.notices import Code
from spikemesh.run.admin.outcome import compare
from spikemesh.swarm.codec.curve import sign_point
from spikemesh.swarm.crdt import Genesis, Settings
from spikemesh.swarm.crdt.manifest import MAX_POINTS, CurvePoint, extend_curve, get_scored_tokens
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, RemoveSealer, Retract, Rollback, Steer, decide
from spikemesh.swarm.node import Node
from spikemesh.swarm.roles import scorer
from spikemesh.swarm.roles.scorer import MAX_PERIOD_S, POINTS_PER_BUDGET, REST_RATIO
from spikemesh.swarm.roles.sealer import MIN_INTERVAL_S
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.progress import SILENT, Progress
from testbed.hang import HANG_S
from testbed.simulator import VirtualClock
from testbed.simulator.fixtures import GENESIS, make_aggregate_update, make_identity, peer_id
from tests.swarm.node.mesh import Mesh, each_backend

BUDGET = 12
"""Each update has one token."""


def score(weights: Vector, progress: Progress = SILENT) -> float:
    progress.advance(1)
    return float(np.abs(weights[:]).sum())


def lack_text(weights: Vector, progress: Progress) -> float:
    raise DataError("there is no text")


def make_genesis(budget: int) -> Genesis:
    return replace(GENESIS, budget_tokens=budget, round_tokens=1)


pytestmark = pytest.mark.genesis(make_genesis(BUDGET))


async def train(mesh: Mesh, number: int, count: int, period_s: float = 3.0) -> list[bytes]:
    ids = []
    for _ in range(count):
        ids += [record.id for record in await mesh.publish(number)]
        await mesh.clock.sleep(period_s)
    return ids


async def wait_for_last_point(mesh: Mesh) -> None:
    """Wait until all nodes have a point for their current model, and check its loss."""

    def has_last_point(node: Node) -> bool:
        curve = node.ledger.records.curve
        return bool(curve) and curve[-1].digest == node.ledger.replica.digest

    await mesh.wait_until(lambda: all(map(has_last_point, mesh.nodes.values())), timeout_s=300)
    await mesh.settle()
    for node in mesh.nodes.values():
        ledger = node.ledger
        assert ledger.records.curve[-1].loss_nats == score(ledger.materialize(ledger.replica.accumulator))
        assert ledger.records.curve[-1].num_tokens == ledger.records.num_merged_tokens


def list_tokens(node: Node) -> list[int]:
    return [point.num_tokens for point in node.ledger.records.curve]


def make_point(num_tokens: int, signer: int = 0) -> CurvePoint:
    return CurvePoint(num_tokens=num_tokens, loss_nats=1.0, digest=bytes(32), signer=peer_id(signer))


@given(st.lists(st.integers(1, 50), max_size=30))
def test_a_curve_ascends_and_ends_with_its_newest_point(tokens: list[int]) -> None:
    curve = extend_curve((), map(make_point, tokens))
    assert all(a.num_tokens < b.num_tokens for a, b in pairwise(curve))
    assert get_scored_tokens(curve) == (tokens[-1] if tokens else 0)


def test_a_month_of_hourly_points_is_thinned_evenly() -> None:
    curve = extend_curve((), [])
    for hour in range(1, 721):
        curve = extend_curve(curve, [make_point(hour)])
    assert (len(curve), curve[0].num_tokens, curve[-1].num_tokens) == (MAX_POINTS, 1, 720)
    assert max(b.num_tokens - a.num_tokens for a, b in pairwise(curve)) <= 2 * 720 / MAX_POINTS


@each_backend
async def test_a_newcomer_gets_the_whole_curve_of_a_run_too_small_to_need_a_seal(mesh: Mesh) -> None:
    sealer = await mesh.join(0, score=score)
    await train(mesh, 0, BUDGET)
    await wait_for_last_point(mesh)
    await mesh.leave(0)
    await mesh.join(0, score=lack_text)  # The curve survives a restart, and needs no further scoring.
    newcomer = await mesh.join(1, is_training=False)
    await mesh.settle(BUDGET)
    assert newcomer.ledger.records.curve == sealer.ledger.records.curve
    assert list_tokens(newcomer) == [*range(1, BUDGET + 1)]
    assert not mesh.find_events(0, Code.SCORING_FAILED)


@each_backend
async def test_the_last_point_is_published_although_everything_is_sealed(mesh: Mesh) -> None:
    await mesh.join(0)
    await mesh.join(1)
    await mesh.publish(0, BUDGET)
    await mesh.seal()
    await mesh.settle(BUDGET)
    await mesh.stop(0)
    await mesh.join(0, score=score)
    await wait_for_last_point(mesh)


@pytest.mark.genesis(make_genesis(3 * POINTS_PER_BUDGET))
async def test_points_follow_the_budget_and_do_not_add_many_manifests(mesh: Mesh) -> None:
    sealer = await mesh.join(0, score=score)
    manifests = []
    sealer.admission.switch_listeners.append(lambda _, new: manifests.append(new.manifest))
    await train(mesh, 0, 3 * POINTS_PER_BUDGET, period_s=1.0)
    await wait_for_last_point(mesh)
    assert list_tokens(sealer) == [*range(3, 3 * POINTS_PER_BUDGET + 1, 3)]
    assert len(manifests) <= 2 + 3 * POINTS_PER_BUDGET / MIN_INTERVAL_S


@pytest.mark.parametrize(("point_tokens", "expected"), [(1, range(1, 13)), (2, range(2, 13, 2)), (100, [3, 6, 9, 12])])
async def test_a_lone_node_scores_a_short_run_less_often(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch, point_tokens: int, expected: Iterable[int]
) -> None:
    monkeypatch.setattr(scorer, "LONE_POINT_TOKENS", point_tokens)
    sealer = await mesh.join(0, score=score)
    assert sealer.scorer is not None
    sealer.scorer.is_alone = True
    await train(mesh, 0, BUDGET)
    await wait_for_last_point(mesh)
    assert list_tokens(sealer) == [*expected]


@pytest.mark.parametrize(("genesis", "expected"), [(make_genesis(10**9), [2]), (GENESIS, [])])
async def test_a_slow_run_is_scored_by_the_clock_unless_it_has_no_budget(mesh: Mesh, expected: list[int]) -> None:
    sealer = await mesh.join(0, score=score)
    await train(mesh, 0, 1, period_s=MAX_PERIOD_S)
    await train(mesh, 0, 2, period_s=MIN_INTERVAL_S)
    assert list_tokens(sealer) == expected


@pytest.mark.genesis(replace(GENESIS, budget_tokens=10**9, round_tokens=1, is_public=True))
async def test_a_public_run_is_scored_often_after_its_start_a_change_and_a_rise(mesh: Mesh) -> None:
    loss = 1.0
    sealer = await mesh.join(0, score=lambda weights, progress: loss)
    await train(mesh, 0, 14, period_s=2 * MIN_INTERVAL_S)
    assert list_tokens(sealer) == [1, 2, 3, 5, 8, 12]

    await mesh.decide(Steer(Settings(learning_rate=0.5)))
    await train(mesh, 0, 10, period_s=2 * MIN_INTERVAL_S)
    assert list_tokens(sealer)[6:] == [15, 16, 17, 19, 22]

    loss = 1.1
    await train(mesh, 0, 8, period_s=2 * MIN_INTERVAL_S)
    assert list_tokens(sealer)[11:] == [26, 27, 28, 29, 31]


def is_scoring(work: Callable[..., Any]) -> bool:
    return isinstance(getattr(work, "__self__", None), scorer.Scorer)


def make_slow_offload(duration_s: float, starts: list[float]) -> Callable[..., Coroutine[Any, Any, Any]]:
    """Return an `Offload` in which `score` takes virtual time, and notes when it starts."""

    async def offload(work: Callable[..., Any], *args: Any) -> Any:
        if is_scoring(work):
            starts.append(asyncio.get_running_loop().time())
            await asyncio.sleep(duration_s)
        return work(*args)

    return offload


async def test_slow_scoring_takes_a_small_share_of_the_time_and_holds_up_no_seal(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    cpu_times_s = itertools.count(step=20.0)
    monkeypatch.setattr(VirtualClock, "thread_time_s", lambda _: next(cpu_times_s))
    starts = list[float]()
    sealer = await mesh.join(0, score=score, offload=make_slow_offload(20.0, starts))
    await train(mesh, 0, 1)
    await mesh.seal()
    assert starts and not list_tokens(sealer)
    await train(mesh, 0, BUDGET - 2, period_s=50.0)
    assert len(starts) == 3 and all(b - a >= 20.0 * (1 + REST_RATIO) for a, b in pairwise(starts))
    await train(mesh, 0, 1)
    await wait_for_last_point(mesh)


async def test_a_rollback_discards_the_point_that_is_being_scored(mesh: Mesh) -> None:
    sealer = await mesh.join(0, score=score, offload=make_slow_offload(20.0, []))
    (first,) = await train(mesh, 0, 1)
    await mesh.decide(Rollback(first))
    await train(mesh, 0, 1)
    await wait_for_last_point(mesh)
    assert list_tokens(sealer) == [1]


def fail_in_torch(*_: object) -> float:
    raise RuntimeError("DefaultCPUAllocator: can't allocate memory")


@pytest.mark.parametrize("failing", [None, lack_text, fail_in_torch, lambda *_: float("nan")])
async def test_the_second_sealer_scores_only_if_the_first_does_not(mesh: Mesh, failing: Any) -> None:
    starts = list[float]()
    first = await mesh.join(0, score=failing or score)
    second = await mesh.join(1, score=score, offload=make_slow_offload(0.0, starts))
    await mesh.decide(AddSealer(second.id))
    await mesh.publish(0)
    await mesh.seal()  # The sealer that has sealed last comes first.
    await train(mesh, 0, BUDGET - 1, period_s=8.0)
    await wait_for_last_point(mesh)
    assert {point.signer for point in first.ledger.records.curve} == {second.id if failing else first.id}
    assert bool(starts) == bool(failing) == len(mesh.find_events(0, Code.SCORING_FAILED))


async def test_a_point_returns_after_its_manifest_has_lost(mesh: Mesh) -> None:
    first = await mesh.join(0, score=score)
    second = await mesh.join(1)
    await mesh.decide(AddSealer(second.id))
    await mesh.settle()
    mesh.split(1)
    await train(mesh, 0, 2, period_s=60.0)
    assert list_tokens(first) == [1, 2]
    await mesh.publish(1, BUDGET)
    await mesh.seal(1)
    mesh.split()
    await mesh.settle(BUDGET + 2)
    await wait_for_last_point(mesh)
    assert list_tokens(second)[:2] == [1, 2]


@each_backend
async def test_removing_updates_cuts_the_curve_until_a_restore(mesh: Mesh) -> None:
    await mesh.join(0, score=score)
    member = await mesh.join(1)
    ids = await train(mesh, 0, BUDGET)
    await wait_for_last_point(mesh)
    old = member.ledger.records.curve
    finished = mesh.nodes[0].ledger.replica

    # After a retraction, the finished run's last point must be about the new model, although the tokens fit.
    await mesh.decide(Steer(Settings(budget_tokens=BUDGET - 1)))
    await mesh.decide(Retract((ids[0],)))
    await mesh.settle(BUDGET - 1)
    await wait_for_last_point(mesh)
    assert member.ledger.records.curve[:-1] == old[:-2]

    await mesh.decide(Rollback(ids[5]))
    await mesh.publish(0, BUDGET)
    await mesh.settle(4 + BUDGET)
    await wait_for_last_point(mesh)
    assert [point for point in member.ledger.records.curve if point in old] == [*old[:3]]

    # A restore point brings back its own curve, instead of keeping that of the abandoned training.
    await mesh.nodes[0].admin.apply(None, finished)
    await mesh.settle(BUDGET)
    await wait_for_last_point(mesh)
    assert member.ledger.records.curve == old


async def test_a_dishonest_sealer_cannot_block_the_curve_and_its_points_go_with_it(mesh: Mesh) -> None:
    honest = await mesh.join(0, score=score)
    liar = await mesh.join(1)
    await mesh.decide(AddSealer(liar.id))
    await train(mesh, 0, 2, period_s=60.0)
    await mesh.publish(1, BUDGET)
    point = replace(make_point(BUDGET + 2, signer=1), digest=liar.ledger.replica.digest)
    lie = sign_point(point, mesh.run_id, make_identity(1).private_key)
    await liar.sealer.add_point(lie, liar.ledger.manifest.body.reset)
    await mesh.seal(1)
    await mesh.settle(BUDGET + 2)
    preview = compare(honest.ledger.records, decide(honest.ledger.records, RemoveSealer(liar.id)).records)
    assert "loses the 1 point" in preview.risks["curve"]
    await mesh.decide(RemoveSealer(liar.id))
    await wait_for_last_point(mesh)
    assert [point.signer for point in liar.ledger.manifest.body.curve] == [honest.id] * 3


async def test_stopping_the_node_ends_its_scoring(mesh: Mesh) -> None:
    has_started = threading.Event()
    has_timed_out = threading.Event()

    def score_forever(weights: Vector, progress: Progress) -> float:
        has_started.set()
        for _ in range(round(HANG_S / 0.001)):
            progress.advance(1)
            has_timed_out.wait(0.001)
        has_timed_out.set()
        return 1.0

    async def offload(work: Callable[..., Any], *args: Any) -> Any:
        """Like `run_in_thread`, which cannot be used in virtual time, wait for the thread even if canceled."""
        if not is_scoring(work):
            return work(*args)
        with ThreadPoolExecutor(1) as thread:
            thread.submit(work, *args)
            await asyncio.Event().wait()

    await mesh.join(0, score=score_forever, offload=offload)
    await train(mesh, 0, 1)
    assert has_started.wait(HANG_S)
    await mesh.stop(0)
    assert not has_timed_out.is_set()


@pytest.mark.parametrize("sealer", [0, 1])
@pytest.mark.genesis(make_genesis(40))
async def test_last_point_is_about_the_side_that_wins_a_partition(mesh: Mesh, sealer: int) -> None:
    """Both sides spend the whole budget, so the losing model has just as many tokens as the winning one."""
    budget = mesh.genesis.budget_tokens
    await mesh.join(0, score=score if sealer == 0 else None)
    await mesh.join(1)
    await mesh.decide(AddSealer(peer_id(1)))
    await mesh.train(0)
    await mesh.settle(1)
    await mesh.leave(1)
    await mesh.join(1, is_connected=False, score=score if sealer == 1 else None)
    for number in (0, 1):
        await mesh.train(number, budget - 1)
    await mesh.train(1 - sealer, num_tokens=0)  # The side that does not score is larger, and wins.
    await mesh.wait_until(lambda: budget in list_tokens(mesh.nodes[sealer]), timeout_s=300)
    await mesh.connect(1)
    await mesh.settle(2 * budget, timeout_s=300)
    await wait_for_last_point(mesh)
    assert mesh.nodes[0].ledger.records.num_tokens == budget


async def test_a_ban_keeps_the_curve_because_it_keeps_the_model(mesh: Mesh) -> None:
    sealer = await mesh.join(0, score=score)
    await mesh.join(1)
    await train(mesh, 1, BUDGET)
    await wait_for_last_point(mesh)
    before = list_tokens(sealer)
    await mesh.decide(BanKey(peer_id(1)))
    await train(mesh, 0, 1)
    await wait_for_last_point(mesh)
    assert list_tokens(sealer) == [*before, BUDGET + 1]


@pytest.mark.genesis(replace(make_genesis(BUDGET), is_public=True, num_fragments=4))
async def test_point_is_published_although_fragments_change_the_model_without_adding_tokens(mesh: Mesh) -> None:
    num_scored = itertools.count()
    node = await mesh.join(0, score=lambda weights, progress: float(1 + next(num_scored)))
    for seq, guests in enumerate([[peer_id(9)], [], [], []], 1):
        await node.publish(*make_aggregate_update(0, seq, guests, run_id=mesh.run_id, clock=seq))
        await mesh.clock.sleep(0.6)  # That is time enough to score, but not to seal.
    await mesh.wait_until(lambda: list_tokens(node) == [1], timeout_s=300)
    assert next(num_scored) == 1


@pytest.mark.genesis(make_genesis(10**9))
async def test_a_large_model_is_scored_less_often(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.swarm.roles.scorer.PERIOD_COORDINATES", GENESIS.num_coordinates / 2)
    sealer = await mesh.join(0, score=score)
    for _ in range(2):
        await train(mesh, 0, 1, period_s=MAX_PERIOD_S)
    await train(mesh, 0, 2, period_s=MIN_INTERVAL_S)
    assert list_tokens(sealer) == [3]
