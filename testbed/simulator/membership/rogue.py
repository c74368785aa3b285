"""A peer that signs whatever manifests it likes, and offers the latest one for good."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

from spikemesh.errors import PeerUnreachable
from spikemesh.swarm.codec import BlobPart, GetBlob, Hello, Message, Refusal, Welcome, decode_message, encode_message
from spikemesh.swarm.crdt import ManifestBody, Record, SyncMessage
from spikemesh.swarm.crdt.sealing import append_tail
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.swarm.sync.rpc import call_peer
from testbed.simulator.fixtures import RUN_ID, describe_aggregate, make_identity, make_proof, peer_id
from testbed.simulator.forgery import Forgery, Sum, forge_manifest
from testbed.simulator.membership.oracle import View
from testbed.simulator.membership.world import World

PADDING_GUEST = 30


@dataclass(frozen=True)
class _Chain:
    """The content of a manifest."""

    template: ManifestBody
    records: tuple[Record, ...]
    total: Sum


class Rogue:
    """A member with the default invite that runs no node. The admin may or may not name it as a sealer.

    Attributes:
        has_forged: Whether it has signed a wrong sum.
    """

    def __init__(self, world: World, index: int) -> None:
        self._world = world
        self._index = index
        self._transport = world.swarm.make_transport(index)
        self._chain: _Chain | None = None
        self._offer: Forgery | None = None
        self.id = peer_id(index)
        self.has_forged = False

    async def start(self) -> None:
        await self._transport.start(self._answer)

    async def seal(self, victim: Node, *, num_padding: int, is_sum_wrong: bool, ignores_news: bool) -> None:
        """Seal the state of `victim` together with updates of its own, and offer the manifest.

        With `ignores_news`, extend the previous manifest instead, whatever the admin has decided since.
        """
        chain = self._chain if ignores_news and self._chain is not None else self._copy_state(victim)
        padding = [self._sign_padding(chain.template, number) for number in range(num_padding)]
        total = chain.total + self._world.oracle.compute_sum({record.id: record.weight for record in padding})
        if is_sum_wrong:
            total[self._world.swarm.rng.randrange(len(total))] += 1
            self.has_forged = True
        self._chain = _Chain(chain.template, (*chain.records, *padding), total)
        self._offer = forge_manifest(chain.template, self._chain.records, total, make_identity(self._index))
        if victim.buckets:
            self._upload(self._offer, padding)
        else:
            await self._push(victim)

    def _copy_state(self, node: Node) -> _Chain:
        view = View.copy(node.ledger.replica)
        return _Chain(append_tail(node.ledger.records, self.id).body, view.log, view.total)

    def _sign_padding(self, template: ManifestBody, number: int) -> Record:
        as_aggregate = {"invite": None, **describe_aggregate([peer_id(PADDING_GUEST)])} if number % 2 else {}
        record, _ = self._world.sign(self._index, rollback_id=template.rollback_id, **as_aggregate)
        return record

    def _upload(self, forgery: Forgery, padding: list[Record]) -> None:
        assert self._world.bucket is not None
        hashes = [record.body.delta_hash for record in padding]
        deltas = {digest: self._world.oracle.deltas[digest] for digest in hashes}
        Forgery(forgery.signed, forgery.blobs | deltas).upload(self._world.bucket)

    async def _push(self, victim: Node) -> None:
        address = victim.transport.address
        hello = Hello(run_id=RUN_ID, address=to_peer_info(self._transport.address), proof=make_proof(self._index))
        with contextlib.suppress(PeerUnreachable):
            await call_peer(self._transport, address, hello, Welcome)
            await call_peer(self._transport, address, self._make_offer(victim.ledger.roster.digest), SyncMessage)

    def _make_offer(self, roster_digest: bytes) -> SyncMessage:
        """Claim the receiver's roster, because a node ignores the manifest of a peer that has another one."""
        assert self._offer is not None
        return SyncMessage(
            roster_digest=roster_digest,
            rank=self._offer.signed.rank,
            set_digest=bytes(32),
            accumulator_digest=bytes(32),
            manifest=self._offer.signed.wire,
        )

    async def _answer(self, _peer_id: bytes, request: bytes) -> bytes:
        return encode_message(self._make_reply(decode_message(request)))

    def _make_reply(self, request: Message) -> Message:
        match request:
            case Hello():
                return Welcome(peers=(), proof=make_proof(self._index))
            case SyncMessage():
                return self._make_offer(request.roster_digest)
            case GetBlob(hash=digest) if self._offer is not None:
                blob = self._offer.blobs.get(digest) or self._world.oracle.deltas.get(digest)
                if blob is not None:
                    return BlobPart(data=blob, total_bytes=len(blob))
        return Refusal(reason="missing", text="no")
