"""Guests outlast a night without their only aggregator, whenever in a round it disappears."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from testbed.simulator.guests import QuadraticModel, count_unused_tokens, get_obstacle
from tests.public.aggregator.test_aggregator import GUEST
from tests.public.guest.test_rounds import ROUND_S, make_genesis, start_guest
from tests.swarm.node.mesh import Mesh
from tests.swarm.sync.test_suspend import NIGHT_S, SuspendableTime


@pytest.mark.long
@pytest.mark.parametrize("phase", [0.05, 0.5, 0.86, 0.95])
@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.genesis(make_genesis())
async def test_guests_pause_for_a_night_and_resume_promptly(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path, phase: float, is_killed: bool
) -> None:
    await mesh.join(0, screening=model.screening)
    guests = [await start_guest(mesh, model, tmp_path, GUEST + index) for index in range(2)]
    await mesh.clock.sleep((5 + phase) * ROUND_S - mesh.clock.monotonic_s())
    mesh.split(0)  # Requests to it now time out.
    if is_killed:
        await mesh.stop(0)
    await mesh.clock.sleep(3 * ROUND_S)
    steps = [guest.trainer.step for guest in guests]
    for _ in range(16):  # Most of each half hour is skipped, which saves real time.
        SuspendableTime(timers_run=True).suspend(NIGHT_S / 16)
        await mesh.clock.sleep(2 * ROUND_S)
    assert [guest.trainer.step for guest in guests] == steps
    assert {get_obstacle(guest.node) for guest in guests} == {"unreachable"}

    mesh.split()
    if is_killed:  # It knows no guest, so they have to find it.
        await mesh.join(0, screening=model.screening, is_connected=False)
        mesh._isolated.clear()
    await mesh.wait_until(lambda: not any(get_obstacle(guest.node) for guest in guests), timeout_s=20)
    for _ in range(3):
        await asyncio.gather(*(guest.wait_for_credit(mesh) for guest in guests))
    for guest in guests:
        assert guest.num_lost_steps <= (2 * ROUND_S if is_killed else 0)
        assert bool(count_unused_tokens(guest.node)) == bool(guest.num_lost_steps)


@pytest.mark.genesis(replace(make_genesis(), round_s=2.0))
async def test_guest_pauses_in_time_although_its_requests_take_many_rounds_to_fail(
    mesh: Mesh, model: QuadraticModel, tmp_path: Path
) -> None:
    round_s = mesh.genesis.round_s
    await mesh.join(0, screening=model.screening)
    guest = await start_guest(mesh, model, tmp_path, step_s=round_s / 8)
    await guest.wait_for_credit(mesh)
    mesh.split(0)
    await mesh.clock.sleep(2.3 * round_s)
    assert get_obstacle(guest.node) == "unreachable"
