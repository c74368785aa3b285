"""The `Node` class, which keeps one machine's copy of a run in sync with other nodes.

A node only replicates updates, and its caller computes them. The ledger, the transport, the clock and the random
generator are passed in, so the same code runs in the simulator. A node consists of these parts:

- Sync backends exchange data with buckets and, by gossip, with random peers.
- `Admission` validates incoming records and writes them to the ledger.
- `CatchUp` adopts newer manifests.
- `Housekeeping` notices lost files, and deletes unused ones.
- `Service` answers requests from peers.
- On a sealer, `Sealer` signs manifests, and `Scorer` measures the validation curve.
- With the admin key, `Admin` signs decisions.
- An `Extension` adds whatever else the run needs, such as the guests and the aggregators of a public run.

Besides connecting them, this module handles the start (`bootstrap`) and the end of training (`finish_training`). Both
*greet* peers: two nodes swap their addresses, whether they still train, and their proofs of membership.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from spikemesh import __version__
from spikemesh.notices import Code, Notice
from spikemesh.swarm.clock import Clock, Offload, give_up_after, run_in_thread
from spikemesh.swarm.codec import Hello, is_valid_proof, sign_proof
from spikemesh.swarm.crdt import Proof, Record, RecordSet, Timeline
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.extension import Extension
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.chunks import MAX_AGGREGATOR_BYTES
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.roles import Role
from spikemesh.swarm.roles.admin import Admin
from spikemesh.swarm.roles.late_reset import reseal_on_reset
from spikemesh.swarm.roles.scorer import Score, Scorer
from spikemesh.swarm.roles.sealer import Sealer
from spikemesh.swarm.sync.admission import Admission
from spikemesh.swarm.sync.backend import NodeContext, SyncBackend
from spikemesh.swarm.sync.bucket.backend import BucketBackend
from spikemesh.swarm.sync.catch_up import MIN_MERGED_PER_S, CatchUp
from spikemesh.swarm.sync.downloader import Downloader
from spikemesh.swarm.sync.gossip import GossipBackend, GossipConfig
from spikemesh.swarm.sync.housekeeping import Housekeeping
from spikemesh.swarm.sync.peers import MAX_PEERS, Peer, PeerTable, to_peer_info
from spikemesh.swarm.sync.service import Service
from spikemesh.swarm.sync.uploads import Uploads
from spikemesh.swarm.transport import PeerAddress, Transport
from spikemesh.utils.files.scratch import Blob
from spikemesh.utils.units import ID_DIGITS

MAX_GREETED = 16
"""Maximum number of contacts (known peer addresses) to greet at startup. Gossip reaches the others later."""

GREET_GRACE_S = 0.5
"""At startup, how long to wait for the remaining contacts after a member has responded."""

PATIENT_GRACE_S = 5.0
"""Replaces `GREET_GRACE_S` before an admin's command, while a sealer or a contact behind a relay has not responded."""

EXCHANGE_TIMEOUT_S = 30.0
"""Longest time that a starting node exchanges records with its contacts. Gossip delivers any remaining records."""

NON_MEMBER_TIMEOUT_S = 3.0
"""Longest exchange with non-members, if the node has reached a member or has the admin key.

It is short, so that a stalling non-member cannot delay an admin who has started the node to ban it.
"""

GONE_FAILURES = 4
"""A finished peer has left after this many failed requests in a row. Fewer may have been sent before it restarted."""

MAX_CATCH_UP_PASSES = 8
"""How often a starting node asks its contacts again, because a sealer signed another manifest during the download."""

START_RETRY_S = 5.0
"""How long a node that may not start yet waits before it asks its contacts again."""


class Node:
    """One participant in a run.

    To start it, make the transport send incoming requests to the node's `handler` attribute. Then await `run` and
    `bootstrap` concurrently.

    Args:
        invite: The key pair of the invite that makes this node a member.
        admin_key: The run's admin key, if this machine has it.
        voucher_key: The key pair that gets this node approved as a guest.
        score: Lets a sealer add points to the validation curve.
        name: The display name that peers see.
        is_training: Whether peers should expect updates from this node.
        offload: Runs blocking work outside the event loop.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        ledger: Ledger,
        transport: Transport,
        clock: Clock,
        rng: random.Random,
        invite: Identity | None = None,
        admin_key: Identity | None = None,
        voucher_key: Identity | None = None,
        score: Score | None = None,
        name: str = "",
        is_training: bool = True,
        events: EventBus | None = None,
        gossip: GossipConfig | None = None,
        offload: Offload = run_in_thread,
    ) -> None:
        self.ledger = ledger
        self.transport = transport
        self.clock = clock
        self.offload = offload
        self.id = identity.id
        self.name = name
        self.voucher = None if voucher_key is None else sign_proof(ledger.run_id, self.id, voucher_key.private_key)
        self.is_training = is_training
        self.events = events or EventBus(clock)
        self.peers = PeerTable(self.id, clock, rng, self.events, self._is_member, self._is_established)
        downloader = Downloader(transport, self.peers, offload, ledger.store.folder, rng, self._is_guest)
        self.admission = Admission(
            ledger=ledger,
            downloader=downloader,
            peers=self.peers,
            offload=offload,
            events=self.events,
            on_insert=self._announce_records,
        )
        self.admission.switch_listeners.append(self._announce_switch)
        self.catch_up = CatchUp(ledger, self.admission, downloader, self.peers, clock, self.events, offload)
        self.context = NodeContext(
            identity=identity,
            proof=None if invite is None else sign_proof(ledger.run_id, self.id, invite.private_key),
            ledger=ledger,
            admission=self.admission,
            downloader=downloader,
            catch_up=self.catch_up,
            clock=clock,
            events=self.events,
            offload=offload,
            has_admin_key=admin_key is not None,
        )
        self.housekeeping = Housekeeping(self.context)
        self.sealer = Sealer(self.context)
        self.scorer = None if score is None else Scorer(self.context, self.sealer, score)
        self.catch_up.reseal = partial(reseal_on_reset, self.context)
        self.admin = None if admin_key is None else Admin(self.context, admin_key)
        self.uploads = Uploads(self.context, self.peers, transport)
        self.gossip = GossipBackend(
            context=self.context,
            config=gossip or GossipConfig(),
            make_hello=self._make_hello,
            peers=self.peers,
            uploads=self.uploads,
            transport=transport,
            rng=rng,
        )
        self.backends: list[SyncBackend] = [self.gossip]
        """The sync backends. Add any others before calling `run`."""
        self.buckets: list[BucketBackend] = []
        self.extension = Extension()
        """Replace this before calling `run`."""
        self.handler = Service(self.context, self.gossip, self.peers, self.uploads, lambda: self.extension)
        self._reported_forks = set[tuple[bytes, Timeline | None]]()
        self._size_chunk_pool()
        self.admission.switch_listeners.append(lambda _old, _new: self._size_chunk_pool())

    def _size_chunk_pool(self) -> None:
        """Let the ledger keep its sums in main memory while this node is an aggregator."""
        ledger = self.ledger
        is_aggregator = ledger.genesis.is_public and self.context.is_sealer
        ledger.sums.pool.max_compressed_bytes = MAX_AGGREGATOR_BYTES if is_aggregator else 0

    @property
    def role(self) -> Role:
        """What this node may do under the decisions that it knows."""
        roster = self.ledger.roster
        proof = self.context.proof
        if self.id in roster.banned:
            return "banned"
        if self.context.is_member:
            return roster.genesis.sealer_title.noun if self.context.is_sealer else "member"
        if proof is not None and proof.invite not in roster.invites:
            return "invited"
        if self.ledger.genesis.is_public:
            return "guest"
        return "follower" if proof is None else "revoked"

    @property
    def can_replace_key(self) -> bool:
        """Whether this node could keep its role with a new key. A sealer needs the admin key, others an invite."""
        if self.context.is_sealer:
            return self.admin is not None
        proof = self.context.proof
        return proof is not None and self.ledger.roster.is_invite_active(proof.invite)

    def find_members(self) -> list[Peer]:
        """Return the reachable peers that are members, the most recently seen first."""
        peers = sorted(self.peers.reachable(), key=lambda peer: -peer.last_seen_s)
        roster = self.ledger.roster
        return [peer for peer in peers if roster.is_member(peer.address.id, peer.proof)]

    def _is_member(self, key: bytes, proof: Proof | None) -> bool:
        """Return whether a key has shown its membership, with the proof in its greeting or in an update."""
        return self.ledger.roster.is_member(key, proof) or self.ledger.records.is_member(key)

    def _is_established(self, key: bytes) -> bool:
        """Return whether a guest comes before strangers: it is approved, or its newest entry calls it established."""
        roster = self.ledger.roster
        entry = self.ledger.records.guests.get(key)
        is_listed = entry is not None and entry.is_established and key not in roster.banned
        return is_listed or (roster.genesis.is_public and roster.guest_list.is_approved(key))

    def _is_guest(self) -> bool:
        return self.ledger.genesis.is_public and not self.context.is_member

    async def run(self) -> None:
        """Sync with other nodes until canceled. Local disk errors propagate, but errors caused by peers do not."""
        async with asyncio.TaskGroup() as group:
            roles = (self.sealer, self.scorer, self.extension)
            for part in (*self.backends, self.catch_up, self.housekeeping, self.uploads, *roles):
                if part is not None:
                    group.create_task(part.run())

    def add_bucket(self, bucket: BucketBackend) -> None:
        """Add a bucket backend. Call this before `bootstrap` and `run`."""
        self.backends.append(bucket)
        self.buckets.append(bucket)
        self.context.downloader.buckets.append(bucket)

    async def publish(self, record: Record, delta: Blob) -> bool:
        """Store a record that this node signed and its delta, and send them to peers.

        Returns:
            False if the record does not count, because this node is no member or the run was rolled back.
        """
        return bool(await self.admission.insert([record], {record.body.delta_hash: delta}))

    def has_delivered(self) -> bool:
        """Return whether another member or a bucket is known to have this node's decisions and manifest."""
        records = self.ledger.records
        return any(backend.has_delivered(records) for backend in self.backends)

    def add_contacts(self, contacts: Sequence[PeerAddress], proofs: Mapping[bytes, Proof] | None = None) -> None:
        """Add peers to the table without contacting them. `bootstrap` describes the arguments."""
        for address in contacts:
            proof = None if proofs is None else proofs.get(address.id)
            is_valid = proof is not None and is_valid_proof(proof, self.ledger.run_id, address.id)
            self.peers.add(address, proof if is_valid else None)

    async def bootstrap(
        self,
        contacts: tuple[PeerAddress, ...],
        proofs: Mapping[bytes, Proof] | None = None,
        *,
        is_patient: bool = False,
        may_start: Callable[[RecordSet], bool] = lambda records: True,
    ) -> int:
        """Introduce this node to the peers in `contacts`, and catch up with the peers and buckets that respond.

        Args:
            contacts: The peers' own addresses, the most important first.
            proofs: The proofs that these peers have shown before, by key.
            is_patient: Whether to wait longer for contacts, because the node will stop before gossip reaches them.
            may_start: Asked after each attempt to catch up, which is repeated until this returns True. None of the
                node's roles acts before then.

        Returns:
            The number of contacts and buckets that responded.
        """
        self.add_contacts(contacts, proofs)  # A contact that does not respond now is retried later.
        num_reached = await self._catch_up_with(contacts, is_patient=is_patient)
        while not may_start(self.ledger.records):
            await self.clock.sleep(START_RETRY_S)
            addresses = self.peers.sample(MAX_GREETED, exclude=self.id)  # New peers may have called meanwhile.
            num_reached = await self._catch_up_with(tuple(addresses), is_patient=is_patient)
        self.context.has_started.set()
        return num_reached

    async def _catch_up_with(self, contacts: tuple[PeerAddress, ...], *, is_patient: bool) -> int:
        """Sync once with these peers and with the buckets, and return how many have responded."""
        reachable = await self.greet(contacts, is_patient=is_patient)
        await self.sync_with(reachable)
        num_buckets = 0
        for bucket in self.buckets:
            if await bucket.sync():
                num_buckets += 1
        return len(reachable) + num_buckets

    async def sync_with(self, addresses: Sequence[PeerAddress]) -> None:
        """Adopt the newest manifest of these peers, and then exchange records with them. Give up if they stall."""
        for _ in range(MAX_CATCH_UP_PASSES):
            known = (self.peers.get(address.id) for address in addresses)
            peers = [peer for peer in known if peer is not None]
            rank = self.ledger.records.rank
            members = [peer for peer in peers if self.peers.is_member(peer.address.id)]
            others = [peer for peer in peers if peer not in members]
            async with give_up_after(EXCHANGE_TIMEOUT_S):
                await asyncio.gather(*map(self.gossip.exchange, members))
            # A newcomer has no decisions yet, so the others may be members that it cannot recognize. It gives them the
            # full time if it has nobody else.
            depends_on_others = not members and self.admin is None
            async with give_up_after(EXCHANGE_TIMEOUT_S if depends_on_others else NON_MEMBER_TIMEOUT_S):
                await asyncio.gather(*map(self.gossip.exchange, others))
                await self.admission.wait_for_pending()  # An exchange skips the records that another one is fetching.
            # Repeat if a peer has reported a newer manifest (a higher *rank*) than this pass began with. Anyone can
            # claim a rank, so a claim counts only if a sealer has signed such a manifest.
            highest = max(self.catch_up.highest_offered, self.ledger.records.rank)
            if not any(peer.rank is not None and rank < peer.rank <= highest for peer in peers):
                return
            if not await self.catch_up.wait_until_idle():
                return

    @property
    def _fetch_timeout_s(self) -> float:
        """How long a stopping node waits for one exchange of updates, which includes merging them."""
        return EXCHANGE_TIMEOUT_S + self.ledger.num_coordinates // MIN_MERGED_PER_S

    async def wait_until_fetched(self) -> None:
        """Give a peer a limited time to download and merge what only this node has. Call this before exiting."""
        async with give_up_after(self._fetch_timeout_s):
            while not any(bucket.error is None for bucket in self.buckets):
                members = self._drop_departed(self.find_members())
                if not members or any(peer.set_digest == self.ledger.records.digest for peer in members):
                    return
                await self.gossip.exchange(members[0])
                await self.clock.sleep(GREET_GRACE_S)

    async def finish_training(self, *, wait_for_others: bool) -> None:
        """Announce that this node will publish no more updates, and wait until its updates have been delivered.

        With `wait_for_others`, also wait until the other members have finished and have the same records as this node.
        A member that has crashed may be restarted, and so is waited for too. The caller must therefore set a timeout.
        """
        # Peers must see this node's final records before they see that it has finished, or they could leave too early.
        polls = [bucket.sync() for bucket in self.buckets]
        await asyncio.gather(self._exchange_briefly(self._drop_departed(self.find_members())), *polls)
        self.is_training = False
        members = self._list_known_members() if wait_for_others else self.find_members()
        await asyncio.gather(*(self.gossip.greet(peer.address) for peer in self._drop_departed(members)))
        if wait_for_others:
            while True:
                # Averaging the branches of a partition changes the model, so it must not come after anybody has left.
                if self.ledger.records.waiting:
                    await self.sealer.seal()
                others = self._find_unfinished_members() + self.peers.list_untried()
                if not others:
                    break
                await asyncio.gather(*(self.gossip.greet(peer.address) for peer in others))
                await self._exchange_briefly(others)
                await self.clock.sleep(GREET_GRACE_S)
        await self.wait_until_fetched()
        if wait_for_others:  # Stay for the next poll of a peer that has not seen this node's final state yet.
            await self.clock.sleep(3 * GREET_GRACE_S)

    async def _exchange_briefly(self, peers: list[Peer]) -> None:
        """Exchange records with these peers, but do not let one that stalls hold up the exit."""
        async with give_up_after(self._fetch_timeout_s):
            await asyncio.gather(*map(self.gossip.exchange, peers))

    def _list_known_members(self) -> list[Peer]:
        return [peer for peer in self.peers.list_recent(MAX_PEERS) if self.peers.is_member(peer.address.id)]

    def _find_unfinished_members(self) -> list[Peer]:
        """Return the members that still train, and those that have finished but may still fetch or seal updates."""
        members = self._list_known_members()
        training = [peer for peer in members if peer.is_training]
        finished = self._drop_departed([peer for peer in members if not peer.is_training])
        records = self.ledger.records

        def is_unfinished(peer: Peer) -> bool:
            has_to_seal = bool(records.waiting) and peer.address.id in records.roster.sealers
            return (has_to_seal or peer.set_digest != records.digest) and peer.failures < GONE_FAILURES

        return training + [peer for peer in finished if is_unfinished(peer)]

    def _drop_departed(self, peers: list[Peer]) -> list[Peer]:
        """Leave out the peers that have shut down cleanly. Each request to one would delay the exit by a timeout."""
        departed = self.transport.statistics().departed
        return [peer for peer in peers if peer.address.id not in departed]

    async def greet(self, contacts: Sequence[PeerAddress], *, is_patient: bool = False) -> list[PeerAddress]:
        """Greet the first `MAX_GREETED` contacts, which adds their peers to the table. Return those that respond.

        Some are usually offline, so this waits only briefly after the first reply. A non-member's reply does not start
        that wait while a member may still respond, or one fast follower could hide all members.
        """
        tasks = {asyncio.ensure_future(self.gossip.greet(address)): address for address in contacts[:MAX_GREETED]}
        pending = set(tasks)
        sealers = self.ledger.roster.sealers
        awaited = {task for task, address in tasks.items() if address.id in sealers or address.relay_url is not None}
        first_reply_s = math.inf
        try:
            while pending:
                grace_s = PATIENT_GRACE_S if is_patient and pending & awaited else GREET_GRACE_S
                remaining_s = first_reply_s + grace_s - self.clock.monotonic_s()
                if remaining_s <= 0:
                    break
                timeout_s = None if remaining_s == math.inf else remaining_s
                _, pending = await asyncio.wait(pending, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                responded = {task for task in tasks.keys() - pending if task.result()}
                members = {task for task, address in tasks.items() if self.peers.is_member(address.id)}
                has_enough = responded & members if pending & members else responded
                if first_reply_s == math.inf and has_enough:
                    first_reply_s = self.clock.monotonic_s()
        finally:
            for task in pending:
                task.cancel()
        return [address for task, address in tasks.items() if task not in pending and task.result()]

    def _make_hello(self) -> Hello:
        return Hello(
            run_id=self.ledger.run_id,
            address=to_peer_info(self.transport.address),
            name=self.name,
            software=__version__,
            is_training=self.is_training,
            proof=self.context.proof,
        )

    def _announce_records(self, records: Sequence[Record]) -> None:
        self._report_digest()
        self._report_forks()
        self.uploads.count_records(records)
        for backend in self.backends:
            backend.announce(records)

    def _announce_switch(self, _old: RecordSet, _new: RecordSet) -> None:
        self._report_digest()
        self._report_forks()
        self.uploads.count_manifest()
        for backend in self.backends:
            backend.announce_switch()

    def _report_forks(self) -> None:
        """Say once for each superseded timeline that it does not count. The admin and its signer get a warning."""
        records = self.ledger.records
        forked = {(update.signer, update.timeline): update for update in records.forked}
        new = [update for key, update in forked.items() if key not in self._reported_forks]
        self._reported_forks = set(forked)
        for signer in sorted({update.signer for update in new}):
            self.events.emit(_describe_fork(signer, is_own=signer == self.id, is_admin=self.admin is not None))

    def _report_digest(self) -> None:
        replica = self.ledger.replica
        digest = replica.digest.hex()
        num_updates = replica.records.num_visible
        text = f"{num_updates} updates, digest {digest[:12]}"
        self.events.emit(Notice.debug(Code.ACCUMULATOR_UPDATED, text, num_updates=num_updates, digest=digest))


def _describe_fork(signer: bytes, *, is_own: bool, is_admin: bool) -> Notice:
    who = "this node's key" if is_own else f"the key {signer.hex()[:ID_DIGITS]}"
    text = (
        f"{who} has signed two histories, as happens if a node runs from an old copy of its folder. All nodes count "
        "the same one, and the updates of the other are discarded"
    )
    if not (is_own or is_admin):
        return Notice.info(Code.HISTORY_FORKED, text, key=signer.hex())
    hint = "If two machines run with that key, stop one of them. `spikemesh admin log FOLDER` marks what is discarded."
    return Notice.warning(Code.HISTORY_FORKED, text, hint=hint, key=signer.hex())
