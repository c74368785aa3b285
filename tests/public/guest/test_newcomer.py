"""A newcomer gets a slot before it downloads the model, and one state follows it from there to its first credit."""

from __future__ import annotations

import asyncio
import random
from itertools import groupby
from unittest import mock

import pytest
from msgspec.structs import replace

from spikemesh.errors import PeerUnreachable
from spikemesh.public.aggregator.traffic import MIN_SLOTS
from spikemesh.public.extension import PublicExtension
from spikemesh.public.guest.guest import MAX_UNANSWERED, SMALL_MODEL_BYTES
from spikemesh.public.guest.state import Applying, Idle, Obstacle, Starting, Training, Waiting
from spikemesh.public.limits import MIN_GRACE_S
from spikemesh.run.config.link import Link
from spikemesh.swarm.clock import run_inline
from spikemesh.swarm.crdt.moderation import AddSealer
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from testbed.simulator.cluster import Cluster
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import THETA0, make_identity
from testbed.simulator.guests import PUBLIC_GENESIS, QuadraticModel, SimulatedGuest, approve, get_aggregator, get_guest
from testbed.simulator.memory_transport import MemoryTransport

ROUND_S = 16.0
SLOW_LINK = Link(1e-6, 1e-6)

pytestmark = pytest.mark.genesis(replace(PUBLIC_GENESIS, round_s=ROUND_S, init_bytes=SMALL_MODEL_BYTES + 1))


async def open_newcomer(cluster: Cluster, contact: Node) -> Node:
    """Return a node as `open_node` has it before the download. It neither runs nor answers requests."""
    identity = make_identity(99)
    transport = MemoryTransport(cluster.network, id=identity.id)
    await transport.open()
    ledger = Ledger(MemoryStore(), cluster.genesis, cluster.run_id, THETA0)
    node = Node(
        identity=identity,
        ledger=ledger,
        transport=transport,
        clock=cluster.clock,
        rng=random.Random(0),
        offload=run_inline,
    )
    node.extension = PublicExtension(node)
    node.add_contacts([contact.transport.address])
    return node


async def test_newcomer_waits_through_a_restart_of_a_full_aggregator_and_finds_a_later_one(
    cluster: Cluster, model: QuadraticModel
) -> None:
    options = {"screening": model.screening, "link": SLOW_LINK}
    founder = await cluster.start(0, **options)
    nodes = [await cluster.start(10 + index, founder, invite=None) for index in range(MIN_SLOTS)]
    await founder.admin.apply(approve(*(node.id for node in nodes)))  # Otherwise, one would make room for a trial.
    training = asyncio.gather(*(SimulatedGuest(node, model).train() for node in nodes))
    await asyncio.sleep(3 * ROUND_S)
    newcomer = await open_newcomer(cluster, founder)
    download = mock.AsyncMock()

    waiting = asyncio.ensure_future(newcomer.extension.download_when_admitted(download))
    await asyncio.sleep(2 * ROUND_S)
    assert get_guest(newcomer).state == Waiting(Obstacle.FULL)
    assert founder.peers.get(newcomer.id) is None, "a waiting crowd must not fill the table of peers"

    await cluster.stop(0)
    with pytest.raises(PeerUnreachable):
        await waiting
    for _ in range(MAX_UNANSWERED):
        with pytest.raises(PeerUnreachable):
            await newcomer.extension.download_when_admitted(download)
    founder = await cluster.start(0, **options)
    await asyncio.sleep(1)
    waiting = asyncio.ensure_future(newcomer.extension.download_when_admitted(download))
    await asyncio.sleep(ROUND_S)
    assert not download.called

    second = await cluster.start(1, founder, screening=model.screening)
    await founder.admin.apply(AddSealer(second.id))
    await asyncio.wait_for(waiting, 2 * ROUND_S)
    assert download.called
    training.cancel()


async def test_newcomer_that_never_reaches_an_aggregator_downloads_from_others(cluster: Cluster) -> None:
    newcomer = await open_newcomer(cluster, await cluster.start(1))
    download = mock.AsyncMock()
    for _ in range(MAX_UNANSWERED - 1):
        with pytest.raises(PeerUnreachable):
            await newcomer.extension.download_when_admitted(download)
    await newcomer.extension.download_when_admitted(download)
    download.assert_awaited_once()


async def test_newcomer_keeps_its_slot_until_it_trains_and_then_delivers(
    cluster: Cluster, model: QuadraticModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.public.aggregator.slots.ENTRY_BYTES_PER_PARAMETER", 1e9)  # As for a large model.
    founder = await cluster.start(0, screening=model.screening)
    await asyncio.sleep(1)
    newcomer = await open_newcomer(cluster, founder)
    guest = get_guest(newcomer)
    holders = get_aggregator(founder).queue.slots.holders
    states = [guest.state]
    enter = guest._enter

    def enter_and_record(state: object) -> None:
        enter(state)
        states.append(guest.state)

    async def outlast_the_grace() -> None:
        await asyncio.sleep(2 * MIN_GRACE_S)
        assert newcomer.id in holders

    guest._enter = enter_and_record
    await newcomer.extension.download_when_admitted(outlast_the_grace)
    await newcomer.transport.start(newcomer.handler)
    running = asyncio.ensure_future(newcomer.run())
    await outlast_the_grace()  # It is catching up.
    await newcomer.bootstrap((founder.transport.address,))
    await outlast_the_grace()  # It is building its trainer.

    trainer = SimulatedGuest(newcomer, model)
    await trainer.train(2)
    await asyncio.sleep(2 * MIN_GRACE_S)
    running.cancel()
    assert trainer.num_used == 2 and newcomer.id not in holders
    kinds = [kind for kind, _ in groupby(states, type)]
    assert kinds == [Idle, Applying, Starting, Training, Idle]
