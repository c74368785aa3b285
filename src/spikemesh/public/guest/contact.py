"""Send a guest's submissions to the run's aggregators, and keep them reachable."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from spikemesh.errors import InvalidData, OtherProtocol, PeerRefused, PeerUnreachable
from spikemesh.public.protocol import Receipt, Submission, TokenReport, send_submission
from spikemesh.swarm.codec.records import MAX_LABEL_CHARS
from spikemesh.swarm.crdt import Record, derive_aggregate_key
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.gossip import REDIAL_TIMEOUT_S
from spikemesh.swarm.sync.peers import to_peer_address
from spikemesh.swarm.sync.rpc import REQUEST_TIMEOUT_S
from spikemesh.swarm.transport import PeerAddress

GONE_FAILURES = 4
"""A guest turns to the next aggregator after this many failed requests in a row. Fewer may only be lost messages."""

REDIAL_S = 5.0
MAX_FIRST_CONTACTS = 16


class Contact:
    """A guest's connection to the aggregators.

    Until its node has caught up with the run, a guest may not know all aggregators. It then asks its first contacts,
    and the aggregators that those name. It does not greet them, so that a waiting crowd stays out of their tables of
    peers, and costs them almost nothing.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._start_time_s = node.clock.time_s()
        self._first_contacts: dict[bytes, PeerAddress] = {}
        self._answered = set[bytes]()  # The aggregators that have answered this process.
        self.has_seen_copy = False
        """Whether the last receipt says that an older process has asked with this key since this one last did."""

    def list_aggregators(self) -> Collection[bytes]:
        """Return the keys that are worth asking."""
        node = self._node
        if node.context.has_started.is_set():
            return node.ledger.roster.sealers
        if not self._first_contacts:
            addresses = sorted(node.peers.addresses(), key=lambda peer: peer.id not in node.ledger.roster.sealers)
            self._first_contacts = {peer.id: peer for peer in addresses[:MAX_FIRST_CONTACTS]}
        return list(self._first_contacts)

    def has_met_other_protocol(self) -> bool:
        """Return whether an aggregator uses another version of spikemesh."""
        peers = map(self._node.peers.get, self._node.ledger.roster.sealers)
        return any(peer is not None and peer.has_other_protocol for peer in peers)

    async def ask(
        self, aggregator: bytes, record: Record | None, tokens: TokenReport, *, was_downloaded: bool = False
    ) -> Receipt | None:
        """Offer an update to an aggregator, or only check in. Return None if it refuses or does not answer."""
        tip = self._node.ledger.records.get_tip(derive_aggregate_key(aggregator))
        submission = Submission(
            record=None if record is None else record.wire,
            start_time_s=self._start_time_s,
            aggregate_seq=0 if tip is None else tip.seq,
            was_downloaded=was_downloaded,
            tokens=tokens,
            name=self._node.name[:MAX_LABEL_CHARS],
            voucher=self._node.voucher,
        )
        if self._node.context.has_started.is_set():
            receipt = await self._ask_peer(aggregator, submission)
        else:
            receipt = await self._ask_first_contact(aggregator, submission)
        if receipt is not None and len(receipt.due_s) != self._node.ledger.genesis.num_fragments:
            return None
        if receipt is not None:
            # The first receipt may compare this process with its predecessor.
            self.has_seen_copy = receipt.follows_older_process and aggregator in self._answered
            self._answered.add(aggregator)
        return receipt

    async def _ask_first_contact(self, key: bytes, submission: Submission) -> Receipt | None:
        try:
            receipt = await send_submission(self._node.transport, self._first_contacts[key], submission)
        except OtherProtocol as error:
            self._node.gossip.note_other_protocol(key, error)
            return None
        except (PeerUnreachable, InvalidData):
            return None
        for other in receipt.other_aggregators:
            if len(self._first_contacts) < MAX_FIRST_CONTACTS:
                self._first_contacts.setdefault(other.id, to_peer_address(other))
        return receipt

    async def _ask_peer(self, key: bytes, submission: Submission) -> Receipt | None:
        peers = self._node.peers
        timeout_s = REQUEST_TIMEOUT_S
        for _ in range(GONE_FAILURES):
            peer = peers.get(key)
            if peer is None or not peer.is_confirmed or peer.failures >= GONE_FAILURES:
                return None
            try:
                receipt = await send_submission(self._node.transport, peer.address, submission, timeout_s)
            except PeerRefused:
                return None
            except (PeerUnreachable, InvalidData):
                peers.record_failure(key)
                timeout_s = REDIAL_TIMEOUT_S
            else:
                peers.record_success(key)
                return receipt
        return None

    async def redial_forever(self) -> None:
        """On a guest that trains, keep greeting the aggregators that are not reachable, so that `ask` need not."""
        node = self._node
        await node.context.has_started.wait()
        while True:
            if node.is_training and not node.context.is_member:
                aggregators = map(node.peers.get, node.ledger.records.sealers_in_turn)
                lost = [peer for peer in aggregators if peer is not None and not peer.is_reachable]
                await asyncio.gather(*(node.gossip.greet(peer.address) for peer in lost))
            await node.clock.sleep(REDIAL_S)
