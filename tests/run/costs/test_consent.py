"""A node asks before it downloads a larger history than its user was told. `lm/test_steering.py` covers decisions."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from spikemesh.notices import Code
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.consent import Consent, accept_costs
from spikemesh.run.costs.traffic import TrafficMeter
from spikemesh.run.costs.usage import estimate_costs
from spikemesh.run.download.bootstrap import Contact, load_or_fetch_overview
from spikemesh.run.folder import Origin, RunFolder
from spikemesh.swarm.crdt.moderation import AddSealer
from spikemesh.swarm.node import Node
from spikemesh.swarm.store import Store
from tests.swarm.node.mesh import Mesh, each_backend

GROWTH_BYTES = 5000
"""This is room for about ten updates."""


@pytest.fixture
@contextlib.asynccontextmanager
async def member(mesh: Mesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    """A member that has joined an empty run, and whose answers are in `tmp_path`."""
    monkeypatch.setattr("spikemesh.run.costs.usage.compute_yearly_history_bytes", lambda _: GROWTH_BYTES)
    await mesh.join(0)
    node = await mesh.join(1)
    folder = RunFolder(tmp_path)
    consent = Consent(node, folder, lambda roster: estimate_costs(roster, NodeConfig(), None), TrafficMeter(folder))
    task = asyncio.ensure_future(consent.run())
    yield node
    task.cancel()


async def seal_updates(mesh: Mesh, count: int) -> None:
    await mesh.publish(0, count)
    await mesh.seal()
    await mesh.clock.sleep(60)


@each_backend
async def test_a_node_asks_whenever_the_history_outgrows_its_room(mesh: Mesh, member: Node, tmp_path: Path) -> None:
    ledger = member.ledger
    for _ in range(2):
        await seal_updates(mesh, 6)
        assert ledger.hold is None and ledger.manifest.signed.id == mesh.nodes[0].ledger.manifest.signed.id

        await seal_updates(mesh, 12)
        newest = mesh.nodes[0].ledger.manifest.signed
        assert ledger.hold is not None and ledger.hold.code is Code.PAUSED_FOR_CONSENT
        assert not ledger.store.blobs.has(newest.body.pages[-1].hash)

        accept_costs(RunFolder(tmp_path), ledger.roster, ledger.hold.fields["history_bytes"])
        await mesh.clock.sleep(60)
        assert ledger.hold is None and ledger.manifest.signed.id == newest.id


async def test_a_sealer_does_not_stop_the_run_for_its_history(mesh: Mesh, member: Node) -> None:
    await mesh.decide(AddSealer(member.id))
    await seal_updates(mesh, 20)
    assert member.ledger.hold is None and member.ledger.manifest.signed.history_bytes > GROWTH_BYTES


async def test_a_newcomer_is_told_the_size_of_the_history(mesh: Mesh, member: Node, tmp_path: Path) -> None:
    await seal_updates(mesh, 20)
    founder = mesh.nodes[0]
    genesis = founder.ledger.genesis
    contact = Contact(mesh.run_id, (founder.transport.address,), origin=Origin("", ""))
    with Store.open(tmp_path / "new") as store:
        roster, history_bytes = await load_or_fetch_overview(store, member.transport, [], genesis, contact)
    assert history_bytes == founder.ledger.manifest.signed.history_bytes > 0

    first = estimate_costs(roster, NodeConfig(), None)
    later = estimate_costs(roster, NodeConfig(), None, history_bytes)
    assert later.disk_bytes - first.disk_bytes == history_bytes <= later.first_bytes - first.first_bytes
