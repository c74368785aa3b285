"""No guest trains for nothing for long, whatever is wrong with its aggregator, its network or its folder."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from spikemesh.errors import DuplicateKey, PeerRefused, PeerUnreachable
from spikemesh.notices import Code
from spikemesh.public.aggregator.publishing import Publisher
from spikemesh.public.aggregator.slots import TRIAL_ROUNDS
from spikemesh.public.guest.choice import rank_aggregators
from spikemesh.public.guest.guest import Guest
from spikemesh.public.protocol import Rejection, Submission, send_submission
from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.run.monitor.health import find_notices
from spikemesh.run.monitor.metrics import list_metrics
from spikemesh.swarm.node import Node
from testbed.simulator.cluster import ROUND_TOKENS
from testbed.simulator.fixtures import peer_id
from testbed.simulator.guests import (
    PUBLIC_GENESIS,
    QuadraticModel,
    count_unused_tokens,
    get_aggregator,
    get_guest,
)
from tests.public.aggregator.test_aggregator import (
    AGGREGATORS,
    GUEST,
    add_second_aggregator,
    join_guest,
    list_aggregates,
)
from tests.public.guest.test_rounds import ROUND_S, make_genesis, start_guest
from tests.swarm.node.mesh import Mesh

GUESTS = [number for number in range(10, 40) if rank_aggregators(AGGREGATORS, peer_id(number))[0] == peer_id(0)]
"""Guests that prefer the founder."""

pytestmark = pytest.mark.genesis(make_genesis())


def reject_all(founder: Node, rejection: Rejection) -> Any:
    """Return a context manager in which the founder's aggregator rejects every update."""
    screening = get_aggregator(founder)._screening
    close = screening.close_cohort

    def reject(cohort: list[Any], *arguments: Any, **options: Any) -> Any:
        return dataclasses.replace(
            close(cohort, *arguments, **options), entries=(), rejections=(rejection,) * len(cohort)
        )

    return mock.patch.object(screening, "close_cohort", reject)


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_guests_leave_an_aggregator_with_a_wrong_gradient_and_it_warns(mesh: Mesh, model: QuadraticModel) -> None:
    faulty = QuadraticModel()
    faulty.compute_gradient = lambda theta: -model.compute_gradient(theta)
    first = await mesh.join(0, screening=faulty.screening)
    second = await add_second_aggregator(mesh, model)
    guests = [await join_guest(mesh, model, number) for number in GUESTS[:3]]
    await asyncio.gather(*(guest.train(12) for guest in guests))

    assert all(guest.num_used >= 6 for guest in guests)
    (notice,) = find_notices(collect_statistics(first))
    assert (notice.code, notice.fields["reason"]) == (Code.GUEST_WORK_UNUSED, "low reputation")
    stats = collect_statistics(second)
    metrics = {metric.name: metric.value for metric in list_metrics(stats)}
    assert metrics["guests_used_ratio"] > 0.8 and not find_notices(stats)


@pytest.mark.parametrize("fault", ["forgets", "claims to use", "cannot download"])
async def test_guest_leaves_an_aggregator_that_wastes_its_updates_in_silence(
    mesh: Mesh, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    publish_aggregate = Publisher.publish_aggregate

    def publish_unless_first(publisher: Publisher, *arguments: Any) -> bool:
        return publisher._context is first.context or publish_aggregate(publisher, *arguments)

    first = await mesh.join(0, screening=model.screening)
    await add_second_aggregator(mesh, model)
    monkeypatch.setattr(Publisher, "publish_aggregate", publish_unless_first)
    if fault == "forgets":
        get_aggregator(first).queue.log.get_outcomes = lambda key: ()
    elif fault == "cannot download":
        get_aggregator(first).queue._download = mock.AsyncMock(side_effect=PeerUnreachable("no route"))
    guest = await join_guest(mesh, model)
    await asyncio.wait_for(guest.train(9), 14 * ROUND_S)
    await mesh.clock.sleep(2 * ROUND_S)
    assert guest.num_used >= (9 if fault == "cannot download" else 3)
    assert count_unused_tokens(guest.node) == (9 - guest.num_used) * ROUND_TOKENS


async def test_guest_whose_work_no_aggregator_uses_pauses_and_resumes_by_itself(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path, step_s=ROUND_S / 8)
    with reject_all(founder, Rejection.LOW_REPUTATION):
        await mesh.clock.sleep(14 * ROUND_S)
    assert guest.worker.statistics().pause_reason.fields == {"obstacle": "unused"}
    assert len(guest.trainer.updates) == 9 and guest.trainer.step <= 10 * 8
    holders = get_aggregator(founder).queue.slots.holders
    with reject_all(founder, Rejection.LOW_REPUTATION):
        await mesh.wait_until(lambda: guest.node.id not in holders, timeout_s=TRIAL_ROUNDS * ROUND_S)
    await guest.wait_for_credit(mesh, num_rounds=4)
    assert guest.worker.statistics().state == "training"


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_aggregator_names_a_harmful_key_with_the_command_to_ban_it(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    with reject_all(founder, Rejection.HARMFUL):
        await guest.submit()
        await mesh.wait_until(lambda: get_guest(guest.node).outcomes.last_reason is Rejection.HARMFUL, timeout_s=10)
    (notice,) = mesh.find_events(0, Code.HARMFUL_GUESTS)
    assert notice.level == "warning" and f"admin ban FOLDER {guest.node.id.hex()}" in notice.hint


@pytest.mark.long
async def test_lost_messages_cost_no_updates_and_rarely_move_a_guest(mesh: Mesh, model: QuadraticModel) -> None:
    def lose_a_tenth(sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        return None if rng.random() < 0.1 else 0.01

    first = await mesh.join(0, screening=model.screening)
    await add_second_aggregator(mesh, model)
    guests = [await join_guest(mesh, model, number) for number in GUESTS[:2]]
    mesh.network.link = lose_a_tenth
    await asyncio.gather(*(guest.train(20) for guest in guests))
    await mesh.clock.sleep(4 * ROUND_S)
    for guest in guests:
        assert guest.num_used >= 19 and count_unused_tokens(guest.node) == (20 - guest.num_used) * ROUND_TOKENS
        signers = [aggregate.signer for aggregate in list_aggregates(first) if guest.node.id in aggregate.counts]
        assert sum(earlier != later for earlier, later in pairwise(signers)) <= 2


async def test_only_the_later_of_two_nodes_with_one_key_needs_a_new_one(mesh: Mesh, model: QuadraticModel) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    await guest.train(1)
    # The network in memory holds one node per key, so the copy shares the original's connection.
    copy = Guest(guest.node)
    copy.set_training(True)
    get_guest(guest.node).set_training(True)
    with pytest.RaisesGroup(DuplicateKey):
        await asyncio.wait_for(copy.run(), ROUND_S)
    await asyncio.wait_for(guest.train(2), 3 * ROUND_S)


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_neither_a_restart_nor_a_stranger_looks_like_a_copy(mesh: Mesh, model: QuadraticModel) -> None:
    founder = await mesh.join(0, screening=model.screening)
    stranger = await mesh.join(99, invite=None)
    for _ in range(2):
        guest = await join_guest(mesh, model)
        get_guest(guest.node).set_training(True)
        record = await guest.submit()
        for wire in (None, record.wire, None):
            with contextlib.suppress(PeerRefused):
                await send_submission(stranger.transport, founder.transport.address, Submission(record=wire))
            await mesh.clock.sleep(1)
        await mesh.stop(GUEST)  # This would raise `DuplicateKey`.


async def test_guest_and_aggregator_report_updates_with_a_negligible_weight(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path, step_s=ROUND_S / 8)
    outcomes = get_guest(guest.node).outcomes
    with monkeypatch.context() as patch:
        patch.setattr("spikemesh.public.screening.cohort.MAX_SIZE_RATIO", 0.1)
        patch.setattr("spikemesh.public.screening.cohort.MIN_SIZE_LIMIT", 0.0)
        await mesh.clock.sleep(14 * ROUND_S)
    assert outcomes.last_reason == Rejection.SCALED_DOWN and outcomes.num_unused_in_a_row >= 10
    assert get_aggregator(founder).queue.log.recent.keys() == {Rejection.SCALED_DOWN}
    assert guest.worker.statistics().state == "training"
    await mesh.clock.sleep(3 * ROUND_S)
    assert outcomes.num_unused_in_a_row == 0
