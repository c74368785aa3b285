"""No guest trains for nothing for long, whatever is wrong with its sealer, its network or its folder."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest

from spikemesh.errors import DuplicateKey, PeerUnreachable
from spikemesh.notices import Code
from spikemesh.public.guest.choice import rank_aggregators
from spikemesh.public.guest.guest import Submitter
from spikemesh.public.guest.sent_updates import SentUpdates
from spikemesh.public.screening.peers import TypicalUpdate
from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.run.monitor.health import find_notices
from spikemesh.run.monitor.metrics import list_metrics
from spikemesh.swarm.codec import Rejection, Submission
from spikemesh.swarm.node import Node
from testbed.simulator.fixtures import peer_id
from testbed.simulator.guests import PUBLIC_GENESIS, QuadraticModel
from tests.public.aggregator.test_aggregator import GUEST, SEALERS, add_second_sealer, join_guest, list_aggregates
from tests.public.guest.test_rounds import ROUND_S, make_genesis, start_guest
from tests.swarm.node.mesh import Mesh

GUESTS = [number for number in range(10, 40) if rank_aggregators(SEALERS, peer_id(number))[0] == peer_id(0)]
"""Guests that prefer the founder."""

pytestmark = pytest.mark.genesis(make_genesis())


def reject_all(sealer: Node, rejection: Rejection) -> Any:
    """Return a context manager in which `sealer` rejects every update."""
    screening = sealer.aggregator._screening
    close = screening.close

    def reject(cohort: list[Any], *arguments: Any) -> Any:
        return dataclasses.replace(close(cohort, *arguments), entries=(), rejections=(rejection,) * len(cohort))

    return mock.patch.object(screening, "close", reject)


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_guests_leave_a_sealer_with_a_useless_gradient_and_it_warns(mesh: Mesh, model: QuadraticModel) -> None:
    rng = np.random.default_rng(0)
    faulty = QuadraticModel()
    faulty.compute_gradient = lambda theta: rng.standard_normal(len(theta[:]), np.float32)
    first = await mesh.join(0, screening=faulty.screening)
    second = await add_second_sealer(mesh, model)
    guests = [await join_guest(mesh, model, number) for number in GUESTS[:3]]
    await asyncio.gather(*(guest.train(12) for guest in guests))

    assert all(guest.num_used >= 6 for guest in guests)
    (notice,) = find_notices(collect_statistics(first))
    assert (notice.code, notice.fields["reason"]) == (Code.GUEST_WORK_UNUSED, "low reputation")
    stats = collect_statistics(second)
    metrics = {metric.name: metric.value for metric in list_metrics(stats)}
    assert metrics["guests_used_ratio"] > 0.8 and not find_notices(stats)


@pytest.mark.parametrize("fault", ["forgets", "claims to use", "cannot download"])
async def test_guest_leaves_a_sealer_that_wastes_its_updates_in_silence(
    mesh: Mesh, model: QuadraticModel, fault: str
) -> None:
    first = await mesh.join(0, screening=model.screening)
    await add_second_sealer(mesh, model)
    first.aggregator._publish = lambda *arguments: True
    if fault == "forgets":
        first.aggregator.queue.log.get_outcomes = lambda key: ()
    elif fault == "cannot download":
        first.aggregator.queue._download = mock.AsyncMock(side_effect=PeerUnreachable("no route"))
    guest = await join_guest(mesh, model)
    await asyncio.wait_for(guest.train(9), 14 * ROUND_S)
    await mesh.clock.sleep(2 * ROUND_S)
    assert guest.num_used >= (9 if fault == "cannot download" else 3)
    assert guest.node.submitter.sent.num_unused == 9 - guest.num_used


def test_late_aggregate_corrects_the_count_of_unused_updates() -> None:
    outcomes = []
    sent = SentUpdates(lambda seq, sealer, rejection: outcomes.append((seq, rejection)))
    for seq in (1, 2, 3):
        sent.add(seq, b"sealer", deadline_s=seq)
    sent.expire(2.5)
    sent.credit(num_credited=1, max_seq=2)
    assert outcomes == [(1, Rejection.LOST), (2, Rejection.LOST), (2, None)]
    assert sent.num_unused == 1 and sent.is_waiting


async def test_guest_whose_work_no_sealer_uses_pauses_and_resumes_by_itself(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    sealer = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path, step_s=ROUND_S / 8)
    with reject_all(sealer, Rejection.LOW_REPUTATION):
        await mesh.clock.sleep(14 * ROUND_S)
    assert guest.worker.statistics().pause_reason.fields == {"obstacle": "unused"}
    assert len(guest.trainer.updates) == 9 and guest.trainer.step <= 10 * 8
    assert guest.node.id not in sealer.aggregator.slot_holders
    await guest.wait_for_credit(mesh, num_rounds=4)
    assert guest.worker.statistics().state == "training"


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_sealer_names_a_harmful_key_with_the_command_to_ban_it(mesh: Mesh, model: QuadraticModel) -> None:
    sealer = await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    with reject_all(sealer, Rejection.HARMFUL):
        await guest.submit()
        await mesh.wait_until(lambda: guest.node.submitter.sent.last_reason is Rejection.HARMFUL, timeout_s=10)
    (notice,) = mesh.find_events(0, Code.HARMFUL_GUESTS)
    assert notice.level == "warning" and f"admin ban FOLDER {guest.node.id.hex()}" in notice.hint


@pytest.mark.long
async def test_lost_messages_cost_no_updates_and_rarely_move_a_guest(mesh: Mesh, model: QuadraticModel) -> None:
    def lose_a_tenth(sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        return None if rng.random() < 0.1 else 0.01

    first = await mesh.join(0, screening=model.screening)
    await add_second_sealer(mesh, model)
    guests = [await join_guest(mesh, model, number) for number in GUESTS[:2]]
    mesh.network.link = lose_a_tenth
    await asyncio.gather(*(guest.train(20) for guest in guests))
    await mesh.clock.sleep(4 * ROUND_S)
    for guest in guests:
        assert guest.num_used >= 19 and guest.node.submitter.sent.num_unused == 20 - guest.num_used
        signers = [aggregate.signer for aggregate in list_aggregates(first) if guest.node.id in aggregate.counts]
        assert sum(earlier != later for earlier, later in pairwise(signers)) <= 2


async def test_only_the_later_of_two_nodes_with_one_key_needs_a_new_one(mesh: Mesh, model: QuadraticModel) -> None:
    await mesh.join(0, screening=model.screening)
    guest = await join_guest(mesh, model)
    await guest.train(1)
    # The network in memory holds one node per key, so the copy shares the original's connection.
    copy = Submitter(guest.node.context, guest.node.gossip.submit, lambda: True)
    copy.set_training(True)
    guest.node.submitter.set_training(True)
    with pytest.raises(DuplicateKey):
        await asyncio.wait_for(copy.run(), ROUND_S)
    await asyncio.wait_for(guest.train(2), 3 * ROUND_S)


@pytest.mark.genesis(PUBLIC_GENESIS)
async def test_neither_a_restart_nor_a_stranger_looks_like_a_copy(mesh: Mesh, model: QuadraticModel) -> None:
    sealer = await mesh.join(0, screening=model.screening)
    stranger = await mesh.join(99, invite=None)
    for _ in range(2):
        guest = await join_guest(mesh, model)
        guest.node.submitter.set_training(True)
        record = await guest.submit()
        for wire in (None, record.wire, None):
            await stranger.gossip.submit(sealer.id, Submission(record=wire, start_time_s=0.0))
            await mesh.clock.sleep(1)
        await mesh.stop(GUEST)  # This would raise `DuplicateKey`.


async def test_guest_and_sealer_report_updates_with_a_negligible_weight(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sealer = await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path, step_s=ROUND_S / 8)
    sent = guest.node.submitter.sent
    with monkeypatch.context() as patch:
        patch.setattr(TypicalUpdate, "size_limit", property(lambda typical: typical.size / 10))
        await mesh.clock.sleep(14 * ROUND_S)
    assert sent.last_reason == Rejection.SCALED_DOWN and sent.num_unused_in_a_row >= 10
    assert sealer.aggregator.queue.log.recent.keys() == {Rejection.SCALED_DOWN}
    assert guest.worker.statistics().state == "training"
    await mesh.clock.sleep(3 * ROUND_S)
    assert sent.num_unused_in_a_row == 0
