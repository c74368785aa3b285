"""`spikemesh join` for several volunteers in one process, from its start to its end: real folders and virtual time.

The network is in memory, the learner a cheap one, and what runs in threads runs at once. Chance comes from a seed.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from spikemesh.node import Identity, Plan, Volunteer
from spikemesh.run.bootstrap import Contact
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.join import Joining, take_part
from spikemesh.run.open import OpenNode
from spikemesh.run.volunteer import Training
from spikemesh.sim.clock import VirtualClock, VirtualTimeLoop
from spikemesh.transport import PeerAddress
from tests.node.world import NumpyTrainer
from tests.transport.memory import MemoryNetwork, MemoryTransport

NUM_ROUNDS = 1 << 20
LONGEST_ROUND_S = 1.0


class Loop(VirtualTimeLoop):
    """Without threads: what they would do is done at once."""

    def run_in_executor(self, executor: object, work: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        done = self.create_future()
        try:
            done.set_result(work(*args))
        except Exception as error:  # noqa: BLE001  whoever awaits it gets it
            done.set_exception(error)
        return done


def address_of(identity: Identity) -> PeerAddress:
    """Where a node with this key always is."""
    return PeerAddress(id=identity.id, addresses=(f"127.0.0.1:{1024 + identity.id[0]}",))


@contextmanager
def in_virtual_time(rng: random.Random, watch: Callable[[OpenNode], None] | None = None) -> Iterator[asyncio.Runner]:
    """A runner for stories of `take_part`; `watch` gets every node before it trains."""
    network = MemoryNetwork(rng=rng)

    def transport(*, secret_key: bytes, **_: object) -> MemoryTransport:
        address = address_of(Identity(secret_key))
        return MemoryTransport(network, id=address.id, addresses=address.addresses)

    async def train(work: Callable[..., Any], *args: Any) -> Any:
        await asyncio.sleep(rng.uniform(0, LONGEST_ROUND_S))
        return work(*args)

    def volunteer(opened: OpenNode, training: Training) -> Volunteer:
        if watch is not None:
            watch(opened)
        return Volunteer(
            node=opened.node,
            signer=opened.signer,
            learner=NumpyTrainer(rng.getrandbits(32)),  # whatever is signed anew is something else
            plan=Plan(num_rounds=NUM_ROUNDS, steps_per_round=1),
            folder=opened.folder.path,
            clock=VirtualClock(),
            training=train,
        )

    with (
        mock.patch("spikemesh.transport.p2p.P2PTransport", transport),
        mock.patch("spikemesh.run.open.SystemClock", VirtualClock),
        mock.patch("spikemesh.run.volunteer.make_volunteer", volunteer),
        mock.patch("spikemesh.run.volunteer.export_model", lambda opened: None),
        mock.patch.object(
            Ed25519PrivateKey, "generate", lambda: Ed25519PrivateKey.from_private_bytes(rng.randbytes(32))
        ),
        asyncio.Runner(loop_factory=Loop) as runner,
    ):
        yield runner


async def join(folder: RunFolder, contact: Contact | None, leaving: asyncio.Event, *, trains: bool = True) -> None:
    """Take part until `leaving` is set. Whatever ends it before that is raised."""

    async def until_left(work: Coroutine[None, None, None]) -> None:
        working, left = asyncio.ensure_future(work), asyncio.ensure_future(leaving.wait())
        await asyncio.wait({working, left}, return_when=asyncio.FIRST_COMPLETED)
        left.cancel()
        working.cancel()
        await asyncio.wait({working})
        if not working.cancelled():
            working.result()

    settings = NodeConfig(bind="127.0.0.1:0")
    training = Training(settings=settings) if trains else None
    await take_part(Joining(folder=folder, settings=settings, contact=contact, training=training), until=until_left)
