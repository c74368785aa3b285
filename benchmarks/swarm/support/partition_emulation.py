"""Train both sides of a partition once, and let real nodes merge the updates under different circumstances.

What a side learns does not depend on who seals it, or on how the partition ends later. `train_apart` therefore records
the updates of emulated workers, and `heal` replays them through real nodes on a virtual clock.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Literal, NamedTuple

from msgspec.structs import replace

from benchmarks.swarm.support.emulation import LATENCY_STEPS, Volunteer, make_members, send
from benchmarks.swarm.support.tasks import Floats, Task
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.swarm.crdt.moderation import AddSealer
from spikemesh.swarm.ledger.chunks import WeightsView
from spikemesh.utils.coordinates import TensorSpec
from testbed.simulator.fixtures import GENESIS, peer_id
from tests.swarm.node.mesh import Mesh, run_in_mesh

Sealers = Literal["neither", "first", "second", "both"]
"""The sides that have a sealer."""

FOUNDER = 0
"""The node that names the sealers, and then leaves. The workers' nodes are numbered from 1."""

STEP_S = 0.1
SETTLE_S = 900.0


class Published(NamedTuple):
    """An update, with the time in steps at which the worker with the number `node` has published it."""

    time: float
    node: int
    round: int
    result: RoundResult


class Recording(NamedTuple):
    """The initial weights [A], the nodes of both sides, and all updates in the order of their times."""

    theta0: Floats
    sides: tuple[range, range]
    shared_rounds: int
    updates: list[Published]


class Outcome(NamedTuple):
    """The merged weights [A] of both sides at the end of a partition, and those of all nodes after it."""

    sides: list[Floats]
    healed: Floats
    shares: Counter[int]
    """How many updates have each share."""


def train_apart(task: Task, split: tuple[int, int], shared_rounds: int, rounds_apart: int) -> Recording:
    """Train all workers together for `shared_rounds`, and then the two sides separately."""
    workers = task.make_workers(sum(split))
    volunteers = dict(enumerate(make_members(workers, task.train_config.inner_steps), 1))
    sides = (range(1, split[0] + 1), range(split[0] + 1, sum(split) + 1))
    updates = _train_group(task, volunteers, shared_rounds)
    for side in sides:
        updates += _train_group(task, {node: volunteers[node] for node in side}, shared_rounds + rounds_apart)
    return Recording(task.theta0, sides, shared_rounds, sorted(updates, key=lambda update: update.time))


def _train_group(task: Task, group: dict[int, Volunteer], last_round: int) -> list[Published]:
    """Train workers that receive only each other's updates, until each has completed `last_round`.

    The recording is cut at several lengths, so each worker's learning rate follows that of a run in which it is alone.
    """
    config = task.train_config
    updates = []
    last_step = last_round * config.inner_steps
    while unfinished := [node for node in group if group[node].worker.learner.step < last_step]:
        node = min(unfinished, key=lambda node: group[node].time + group[node].step_duration)
        volunteer = group[node]
        learner = volunteer.worker.learner
        volunteer.receive()
        volunteer.take_step(learner.step / config.num_steps)
        if volunteer.is_round_over:
            result, _ = volunteer.end_round(num_peers=len(group) - 1)
            updates.append(Published(volunteer.time, node, learner.step // config.inner_steps, result))
            send(volunteer.publish(result), list(group.values()), LATENCY_STEPS)
    return updates


def heal(recording: Recording, rounds_apart: int, sealers: Sealers, *, has_bucket: bool = False) -> Outcome:
    """Replay a partition of `rounds_apart` rounds, at whose end each sealer seals its side, and let it heal.

    With `has_bucket`, the nodes meet only in a bucket, which they visit in turns after the partition.
    """
    size = len(recording.theta0)
    genesis = replace(GENESIS, tensors=(TensorSpec("w", (size,), size, False),))
    first, second = recording.sides
    sealer_nodes = {"neither": [], "first": [first[0]], "second": [second[0]], "both": [first[0], second[0]]}[sealers]
    last_round = recording.shared_rounds + rounds_apart
    shared = [update for update in recording.updates if update.round <= recording.shared_rounds]
    apart = [update for update in recording.updates if recording.shared_rounds < update.round <= last_round]
    outcomes = []

    async def scenario(mesh: Mesh) -> None:
        def read_weights(node: int) -> Floats:
            accumulator = mesh.nodes[node].ledger.replica.accumulator
            return WeightsView(accumulator, recording.theta0, genesis.fixed_point_exponent)[:]

        for node in (FOUNDER, *first, *second):
            await mesh.join(node)
        for node in sealer_nodes:
            await mesh.decide(AddSealer(peer_id(node)))
        await mesh.settle()
        await mesh.leave(FOUNDER)
        await _replay(mesh, shared)
        await mesh.settle(len(shared))

        await _cut_off(mesh, first)
        await _replay(mesh, apart)
        for node in sealer_nodes:
            await mesh.nodes[node].sealer.seal()
        await mesh.clock.sleep(10.0)
        sides = [read_weights(side[0]) for side in recording.sides]

        await _reconnect(mesh)
        await mesh.wait_until(lambda: _has_healed(mesh, len(shared) + len(apart)), timeout_s=SETTLE_S)
        await mesh.settle()
        shares = Counter(record.share for record in mesh.nodes[first[0]].ledger.records.iter_visible())
        outcomes.append(Outcome(sides, read_weights(first[0]), shares))

    run_in_mesh("bucket" if has_bucket else "gossip", scenario, genesis=genesis)
    return outcomes[0]


async def _replay(mesh: Mesh, updates: Sequence[Published]) -> None:
    previous_time = updates[0].time if updates else 0.0
    for time, node, round, result in updates:
        await mesh.clock.sleep(STEP_S * (time - previous_time))
        await mesh.train(node, delta=bytes(result.delta), weight=result.weight, round=round)
        previous_time = time


async def _cut_off(mesh: Mesh, side: range) -> None:
    if mesh.backend == "gossip":
        mesh.split(*side)
        return
    for node in list(mesh.nodes):
        await mesh.leave(node)
        await mesh.join(node, is_connected=False)


async def _reconnect(mesh: Mesh) -> None:
    if mesh.backend == "gossip":
        mesh.split()
        return
    nodes = sorted(mesh.nodes)
    for node in nodes:
        await mesh.stop(node)
    for node in 3 * nodes:
        await mesh.join(node)
        await mesh.clock.sleep(60.0)
        await mesh.leave(node)
    for node in nodes:  # They stay offline from here on, so the visits must have been enough.
        await mesh.join(node, is_connected=False)


def _has_healed(mesh: Mesh, num_updates: int) -> bool:
    all_records = [node.ledger.records for node in mesh.nodes.values()]
    return all(records.num_visible == num_updates and not records.waiting for records in all_records)
