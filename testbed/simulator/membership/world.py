"""The nodes of a random history, with their disks, backups and bucket. It records each change of their state."""

from __future__ import annotations

import copy
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Literal, NamedTuple

from spikemesh.errors import BlobMissing, ModerationError, TransportError
from spikemesh.swarm.clock import run_inline
from spikemesh.swarm.codec import sign_record
from spikemesh.swarm.crdt import History, Manifest, Record, RecordSet, Replica, Timeline, derive_aggregate_key
from spikemesh.swarm.crdt.moderation import Action
from spikemesh.swarm.crdt.timelines import continue_timeline
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import MIN_BUDGET_DELTAS
from spikemesh.swarm.ledger.pins import Review
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.bucket.backend import BucketBackend, BucketConfig
from spikemesh.swarm.sync.bucket.client import BucketClient
from testbed.simulator.disk import MemoryBlobs, MemoryBucket, MemoryStore
from testbed.simulator.fixtures import make_delta, make_identity, make_update
from testbed.simulator.history import InvariantViolation
from testbed.simulator.lineage import Lineage
from testbed.simulator.membership.oracle import Oracle, View
from testbed.simulator.swarm import Member, Swarm

DELTA_BYTES = len(make_delta(0)) + 8
SMALL_BUDGET_DELTAS = MIN_BUDGET_DELTAS // 2 + 2
"""Nodes treat `DELTA_BYTES` as the largest delta, so that a short history is enough to seal, prune and pause."""

BUCKET = BucketConfig(period_s=2.0, max_period_s=4.0)

Backend = Literal["gossip", "bucket", "mixed"]
"""In a mixed history, nodes 0 and 1 use both gossip and the bucket, and each other node uses one of them."""


class WithholdingBlobs(MemoryBlobs):
    """Blobs that their node can always read, but does not serve to peers while `is_withholding` is set."""

    is_withholding = False

    def read_range(self, digest: bytes, offset: int, length: int) -> bytes:
        if self.is_withholding:
            raise BlobMissing(f"blob {digest.hex()[:8]} is withheld")
        return super().read_range(digest, offset, length)


@dataclass(kw_only=True)
class Machine:
    """How a node is set up, and what its owner has.

    Attributes:
        is_cut_off: Whether it cannot reach the bucket for now.
        timelines: Those of the running process, by `Update.worker`.
    """

    uses_gossip: bool
    uses_bucket: bool
    has_small_budget: bool
    is_cut_off: bool = False
    backup: MemoryStore | None = None
    switches: list[Switch] = field(default_factory=list)
    timelines: dict[bytes, Timeline | None] = field(default_factory=dict)


class Switch(NamedTuple):
    """A node has got new decisions or a new manifest.

    Attributes:
        blobs: The hashes of the blobs that it had just before, including those downloaded for the manifest.
        kept_blobs: Those that it had just after.
        review: What it made of the change.
    """

    before: View
    after: View
    blobs: frozenset[bytes]
    kept_blobs: frozenset[bytes]
    review: Review


class RestorePoint(NamedTuple):
    replica: Replica
    view: View


class _BucketLink:
    """One machine's connection to the bucket."""

    def __init__(self, bucket: MemoryBucket, machine: Machine) -> None:
        self._bucket = bucket
        self._machine = machine
        self.url = bucket.url

    def __getattr__(self, name: str) -> Any:
        if self._machine.is_cut_off:
            return _fail
        return getattr(self._bucket, name)


def _fail(*args: object, **kwargs: object) -> None:
    raise TransportError("the bucket is unreachable")


class World:
    """Starts nodes and acts on their behalf, and tells the oracle about each update and each command.

    Attributes:
        admins: The indices of the nodes that have the admin key.
        events: How often each action and each notable situation has occurred.
        lives: The switches of each disk, and whether its budget is small. Restoring a backup starts a new list.
        restore_points: The models that nodes have pinned, oldest first, after the initial one.
    """

    def __init__(self, swarm: Swarm, backend: Backend, admins: tuple[int, ...]) -> None:
        self.swarm = swarm
        self.backend = backend
        self.admins = admins
        self.bucket = None if backend == "gossip" else MemoryBucket()
        self.oracle = Oracle()
        self.lineage = Lineage()
        self.events = Counter[str]()
        self.machines: dict[int, Machine] = {}
        self.lives: list[tuple[list[Switch], bool]] = []
        self.restore_points: list[RestorePoint] = []
        self._delta_seeds = count(1)
        self._last_seqs = Counter[tuple[int, bool]]()

    @property
    def nodes(self) -> list[Node]:
        """The nodes that are online."""
        return [self.swarm.node(index) for index in self.swarm.online]

    @property
    def served_nodes(self) -> list[Node]:
        """The nodes that must converge. A banned key gets only the decisions from its peers."""
        banned = self.oracle.get_membership(self.oracle.effects).banned
        return [node for node in self.nodes if node.id not in banned]

    # --- Nodes

    async def add_node(self, invite: Identity) -> int:
        """Start a new node, and return its index."""
        rng = self.swarm.rng
        index = len(self.machines)
        is_bridge = self.backend == "mixed" and index <= 1
        uses_bucket = rng.random() < 0.7 if self.backend == "mixed" else self.backend == "bucket"
        self.machines[index] = Machine(
            uses_gossip=is_bridge or not uses_bucket,
            uses_bucket=is_bridge or uses_bucket,
            has_small_budget=rng.random() < 0.6,
        )
        self.swarm.members[index] = Member(index, invite=invite, has_admin_key=index in self.admins)
        store = MemoryStore()
        store.blobs = WithholdingBlobs()
        self._replace_disk(index, store)
        await self.start(index)
        return index

    async def start(self, index: int) -> None:
        gossiping = [other for other, machine in self.machines.items() if machine.uses_gossip]
        contacts = [other for other in gossiping if other != index] if index in gossiping else []
        await self.swarm.start(index, *contacts, prepare=partial(self._prepare, self.machines[index]))

    def back_up(self, index: int) -> None:
        self.machines[index].backup = copy.deepcopy(self.swarm.members[index].store)

    async def restore_backup(self, index: int) -> None:
        """Stop a node, and replace its disk with its backup."""
        backup = self.machines[index].backup
        assert backup is not None
        await self.swarm.crash(index)
        self._replace_disk(index, copy.deepcopy(backup))

    def set_withholding(self, index: int, is_withholding: bool) -> None:
        blobs = self.swarm.members[index].store.blobs
        assert isinstance(blobs, WithholdingBlobs)
        blobs.is_withholding = is_withholding

    def _replace_disk(self, index: int, store: MemoryStore) -> None:
        machine = self.machines[index]
        machine.switches = []
        self.lives.append((machine.switches, machine.has_small_budget))
        self.swarm.members[index].store = store
        self.set_withholding(index, False)

    def _prepare(self, machine: Machine, node: Node) -> None:
        machine.timelines.clear()
        node.ledger.max_delta_bytes = DELTA_BYTES
        if machine.has_small_budget:
            node.ledger.budget_bytes = SMALL_BUDGET_DELTAS * DELTA_BYTES
        if self.bucket is not None and machine.uses_bucket:
            client = BucketClient(_BucketLink(self.bucket, machine), run_inline)
            rng = random.Random(self.swarm.rng.random())
            node.add_bucket(BucketBackend(context=node.context, client=client, rng=rng, config=BUCKET))
        if not self.restore_points:
            self._pin(node.ledger.replica)
        self._watch(node, machine.switches.append)

    def _watch(self, node: Node, report: Callable[[Switch], None]) -> None:
        ledger = node.ledger
        started: list[tuple[View, frozenset[bytes], Review]] = []

        def start_switch(old: Replica, review: Review) -> None:
            started.append((View.copy(old), frozenset(ledger.store.blobs.hashes()), review))
            if review.needs_pin:
                self._pin(old)

        def finish_switch(_old: RecordSet, _new: RecordSet) -> None:
            before, blobs, review = started.pop()
            report(Switch(before, View.copy(ledger.replica), blobs, frozenset(ledger.store.blobs.hashes()), review))

        ledger.before_change = start_switch
        node.admission.switch_listeners.append(finish_switch)

    def _pin(self, replica: Replica) -> None:
        """Keep a model together with its pages, which its node may delete."""
        records = replica.records
        manifest = Manifest(records.manifest.signed, History(tuple(records.manifest.history)))
        detached = Replica(RecordSet(records.roster, manifest, records.tail), replica.accumulator)
        self.restore_points.append(RestorePoint(detached, View.copy(detached)))

    # --- Updates and commands

    def sign(self, signer: int, **fields: Any) -> tuple[Record, bytes]:
        """Sign an update with a new sequence number and a new delta, unless `fields` has them."""
        chain = (signer, "aggregate" in fields)
        self._last_seqs[chain] += 1
        defaults = {"seq": self._last_seqs[chain], "delta": make_delta(next(self._delta_seeds))}
        record, delta = make_update(signer, **defaults | fields)
        self.oracle.add_update(record, delta)
        return record, delta

    async def publish(self, index: int, **fields: Any) -> bool:
        """Publish an update from a node, and return whether it counts there."""
        node = self.swarm.node(index)
        records = node.ledger.records
        worker = derive_aggregate_key(node.id) if "aggregate" in fields else node.id
        defaults = {
            "delta": make_delta(next(self._delta_seeds)),
            "invite": self.swarm.members[index].invite,
            "rollback_id": records.manifest.body.rollback_id,
            "clock": records.next_clock,
            "version_vector": records.make_version_vector(worker),
        }
        # Like a real worker, it continues what its own disk has, and so forks after the return to a backup.
        draft, delta = make_update(index, records.find_max_seq(worker) + 1, **defaults | fields)
        timelines = self.machines[index].timelines
        update = continue_timeline(draft.body, records.get_tip(worker), timelines.get(worker))
        record = sign_record(update, make_identity(index).private_key)
        self.oracle.add_update(record, delta)
        self.lineage.add(record, records)
        is_accepted = await node.publish(record, delta)
        if is_accepted:
            timelines[worker] = update.timeline
            self.swarm.history.acknowledge(record, delta)
        return is_accepted

    async def command(
        self, index: int, action: Action | None, point: RestorePoint | None = None, *, force: bool = False
    ) -> bool:
        """Run a command of the admin on a node. Return False if the node refuses it."""
        node = self.swarm.node(index)
        assert node.admin is not None
        try:
            await node.admin.apply(action, None if point is None else point.replica, force=force)
        except ModerationError:
            self.events["refused command"] += 1
            return False
        switch = self.machines[index].switches[-1]
        has_reset = switch.after.reset != switch.before.reset
        if has_reset and switch.review.sum_check.wrong is not None:
            raise InvariantViolation("the admin's node has signed a reset on a sum that it had found wrong")
        self.oracle.add_command(action, None if point is None else point.view, switch.before, switch.after)
        self.events["restore" if point is not None else type(action).__name__] += 1
        for bucket in node.buckets:
            await bucket.upload_state()
        return True

    def find_clean_point(self, index: int) -> RestorePoint:
        """Return the newest restore point of any node that has no forgery, and that the admin's node would accept."""
        wrong = self.swarm.node(index).ledger.sum_check.wrong
        for point in reversed(self.restore_points):
            is_early = wrong is None or point.replica.records.manifest.rank < wrong.rank
            if is_early and not self.oracle.compute_error(point.view).any():
                return point
        raise AssertionError("the initial model is always clean")
