"""Get a new guest its slot before it downloads the model, so that a waiting crowd costs a sealer almost nothing.

The guest has no `Node` yet. Once it trains, its `Submitter` keeps the slot.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence

from spikemesh.errors import InvalidData, PeerUnreachable
from spikemesh.public.aggregator.slots import MIN_GRACE_S
from spikemesh.public.guest.choice import rank_aggregators
from spikemesh.public.limits import compute_default_round_s
from spikemesh.swarm.codec import Receipt, Submission
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.sync.peers import to_peer_address
from spikemesh.swarm.sync.rpc import call_peer
from spikemesh.swarm.transport import PeerAddress, Transport

MAX_CONTACTS = 16

MAX_UNANSWERED = 5
"""A guest that never reaches a sealer stops asking after this many tries. Fewer can fail while a crowd arrives."""


class Applicant:
    """Checks in at the `contacts`, which need not all be sealers, and at the other sealers that they name.

    Attributes:
        period_s: How often to ask, so as to take part in every lot and to keep a slot.
        is_starting: Returns whether the guest still needs this object to keep its slot.
    """

    def __init__(self, transport: Transport, genesis: Genesis, contacts: Sequence[PeerAddress]) -> None:
        self._transport = transport
        self._contacts = {peer.id: peer for peer in contacts[:MAX_CONTACTS]}
        self._was_refused = False
        self._num_unanswered = 0
        round_s = genesis.round_s or compute_default_round_s(genesis.num_coordinates, 1)
        self.period_s = min(round_s, MIN_GRACE_S) / 2
        self.is_starting: Callable[[], bool] = lambda: True

    async def ask(self) -> bool:
        """Return whether to download the model. If no sealer has ever answered, other peers may still supply it.

        Raises:
            PeerUnreachable: If no sealer answers, and the guest should try again.
        """
        has_answer = False
        for key in rank_aggregators(self._contacts, self._transport.address.id):
            try:
                receipt = await call_peer(self._transport, self._contacts[key], Submission(), Receipt)
            except (PeerUnreachable, InvalidData):
                continue
            if receipt.state != "full":
                return True
            has_answer = True
            self._was_refused = True
            for other in receipt.other_aggregators:
                if len(self._contacts) < MAX_CONTACTS:
                    self._contacts.setdefault(other.id, to_peer_address(other))
        if has_answer:
            return False
        self._num_unanswered += 1
        if self._was_refused or self._num_unanswered < MAX_UNANSWERED:  # A sealer's sleep must not let the crowd in.
            raise PeerUnreachable("no sealer answers")
        return True

    @contextlib.contextmanager
    def keep_slot(self) -> Iterator[None]:
        """During the block, check in for as long as `is_starting` holds."""

        async def check_in() -> None:
            await asyncio.sleep(self.period_s)
            while self.is_starting():
                with contextlib.suppress(PeerUnreachable):
                    await self.ask()
                await asyncio.sleep(self.period_s)

        task = asyncio.ensure_future(check_in())
        try:
            yield
        finally:
            task.cancel()
