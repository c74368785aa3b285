"""Run `spikemesh join` for several volunteers in one process, with real folders and virtual time.

The network is in memory, the trainer is fake, and thread work runs inline. All randomness comes from one generator.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from spikemesh.diloco.rounds.worker import Worker
from spikemesh.lm.worker import TrainingRequest, TrainingSetup
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.download.bootstrap import Contact
from spikemesh.run.folder import RunFolder
from spikemesh.run.join import JoinPlan, run_node
from spikemesh.run.session import NodeSession
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator.clock import VirtualClock, VirtualTimeLoop
from testbed.simulator.cluster import NumpyTrainer, make_virtual_volunteer
from testbed.simulator.memory_transport import MemoryNetwork, MemoryTransport

MAX_ROUND_S = 1.0


class ThreadlessLoop(VirtualTimeLoop):
    """A virtual-time loop that runs executor jobs inline instead of in threads."""

    def run_in_executor(self, executor: object, work: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        done = self.create_future()
        try:
            done.set_result(work(*args))
        except Exception as error:  # noqa: BLE001  The future passes it on.
            done.set_exception(error)
        return done


def get_address(identity: Identity) -> PeerAddress:
    """Return the fixed network address of the node with this identity."""
    return PeerAddress(id=identity.id, addresses=(f"127.0.0.1:{1024 + identity.id[0]}",))


@contextmanager
def in_virtual_time(rng: random.Random, watch: Callable[[NodeSession], None] | None = None) -> Iterator[asyncio.Runner]:
    """Yield a runner for coroutines that call `join`. `watch` is called with each session before it trains."""
    network = MemoryNetwork(rng=rng)

    def transport(*, secret_key: bytes, **_: object) -> MemoryTransport:
        address = get_address(Identity(secret_key))
        return MemoryTransport(network, id=address.id, addresses=address.addresses)

    async def spend_round() -> None:
        for _ in ("evaluating", "training"):
            await asyncio.sleep(rng.uniform(0, MAX_ROUND_S))

    async def volunteer(session: NodeSession, training: TrainingSetup) -> Worker:
        if watch is not None:
            watch(session)
        # A new seed makes a round that is signed again differ.
        trainer = NumpyTrainer(rng.getrandbits(32), inner_steps=1)
        return make_virtual_volunteer(session.node, trainer, session.folder.path, spend_round=spend_round)

    with (
        mock.patch("spikemesh.swarm.transport.p2p.P2PTransport", transport),
        mock.patch("spikemesh.run.startup.SystemClock", VirtualClock),
        mock.patch("spikemesh.run.join.SystemClock", VirtualClock),
        mock.patch("spikemesh.lm.worker.try_placement", lambda *_: None),
        mock.patch("spikemesh.lm.worker.make_worker", volunteer),
        mock.patch.object(
            Ed25519PrivateKey, "generate", lambda: Ed25519PrivateKey.from_private_bytes(rng.randbytes(32))
        ),
        asyncio.Runner(loop_factory=ThreadlessLoop) as runner,
    ):
        yield runner


async def join(folder: RunFolder, contact: Contact | None, stop: asyncio.Event, *, trains: bool = True) -> None:
    """Run a node until `stop` is set. Re-raise any error that ends it earlier."""

    async def run_until_stopped(work: Coroutine[None, None, None]) -> None:
        working = asyncio.ensure_future(work)
        stopped = asyncio.ensure_future(stop.wait())
        await asyncio.wait({working, stopped}, return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        working.cancel()
        await asyncio.wait({working})
        if not working.cancelled():
            working.result()

    config = NodeConfig(bind="127.0.0.1:0")
    training = TrainingRequest(config=config) if trains else None
    plan = JoinPlan(folder=folder, config=config, model=LANGUAGE_MODEL, contact=contact, training=training)
    await run_node(plan, until=run_until_stopped)
