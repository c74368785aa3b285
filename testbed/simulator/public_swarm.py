"""A public run with the sizes and times of a large preset, on real nodes with a model that is 8,192 times smaller.

Each byte of a delta, of a chunk or of the initial weights stands for `SCALE` bytes, both on the links and in all of a
node's limits that are given in bytes. Four things do not shrink with the model, and are replaced:

- A node requests four parts of 1 MiB from a peer at once. They share the link and so arrive together. Here, one request
  for a part of 4 MiB stands for them, and has their timeout.
- The small model of `sparse-10b` has two chunks, not 10,386. A node that needs chunks downloads that many stand-ins of
  the real size, which every node has that has caught up. It then gets the two chunks for free.
- A page of the history is as large as in the real run. Its download is one such stand-in.
- A small aggregate has a large header, and encodes its positions badly. On the links, it has the real one's size.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import cache, partial
from typing import Any
from unittest import mock

import numpy as np
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.errors import PeerUnreachable
from spikemesh.public.extension import PublicExtension
from spikemesh.public.signs import Selection
from spikemesh.run.config.link import Link
from spikemesh.run.download.initial_weights import download_initial_weights
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import PART_BYTES, compute_run_id
from spikemesh.swarm.crdt import BlobRef, Manifest, Record, Update
from spikemesh.swarm.crdt.aggregates import (
    compute_affordable_round_s,
    compute_aggregate_fraction,
    compute_default_round_s,
    estimate_delta_bytes,
)
from spikemesh.swarm.crdt.moderation import AddSealer
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync import multipart
from spikemesh.swarm.sync.catch_up import CatchUp
from spikemesh.swarm.sync.downloader import Source
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.utils.coordinates import TensorSpec, count_chunks
from testbed.simulator.bandwidth import LimitedNetwork, LimitedTransport
from testbed.simulator.clock import VirtualClock
from testbed.simulator.disk import MemoryBlobs, MemoryStore
from testbed.simulator.fixtures import ADMIN_KEY, make_identity, peer_id
from testbed.simulator.guests import PUBLIC_GENESIS, QuadraticModel, SimulatedGuest, get_guest

SCALE = 8192
NUM_PARAMETERS = 680_617_740
CHUNK_BYTES = 336_000
LINK_BYTES_PER_S = 50e6 / 8
SERVER_LINK = Link(100, 100)
NUM_AGGREGATORS = 3
ROUND_S = compute_default_round_s(NUM_PARAMETERS, NUM_AGGREGATORS)

LAG_POLL_S = 5.0

SIGNAL = 0.25
"""This gives two guests' updates a cosine of 0.04, as real ones have."""

SCALED_CONSTANTS = (
    *("MIN_BYTES_PER_S", "MIN_DISK_BYTES_PER_S", "MIN_MERGED_PER_S", "TURN_COORDINATES_PER_S", "SMALL_MESSAGE_BYTES"),
    *("MAX_OVERDUE_BYTES", "MAX_DOWNLOADED_BYTES", "PATIENCE_BYTES_PER_S", "FIRST_BYTES_PER_S", "FLOOR_BYTES_PER_S"),
    "SMALL_MODEL_BYTES",
    *("MIN_GOOD_BYTES_PER_S", "PAUSE_BYTES_PER_S", "FIRST_UPLINK_BYTES_PER_S"),
    *("WINDOW_BYTES", "MIN_MODEL_BYTES", "MEMBER_BYTES_PER_S"),
)
SCALED_PACKAGES = (
    "spikemesh.swarm.sync",
    "spikemesh.swarm.roles",
    "spikemesh.public",
    "spikemesh.swarm.node",
)

NUM_COORDINATES = NUM_PARAMETERS // SCALE


@dataclass(frozen=True, kw_only=True)
class Costs:
    """How long the nodes' computing takes for one fragment.

    Attributes:
        close_s: For an aggregator to screen a cohort and to compute its aggregate.
        close_s_per_update: What each update of the cohort adds to that.
        gradient_s: What the gradient adds to the first cohort of each round.
        merge_s: For a node to merge an aggregate or to adopt a manifest. It announces neither before that.
        publish_s: For a guest to take the signs out of its weights.
        rebase_s: For a guest to bring new merged weights into the weights that it trains.
    """

    close_s: float
    close_s_per_update: float = 0.0
    gradient_s: float = 0.0
    merge_s: float
    publish_s: float = 0.0
    rebase_s: float = 0.0

    def scale(self, factor: float) -> Costs:
        """Return the costs of a model that is `factor` times as large."""
        return Costs(**{name: factor * seconds for name, seconds in asdict(self).items()})


ASSUMED_COSTS = Costs(close_s=240.0, merge_s=20.0)
"""Round figures for `sparse-10b`. The part `delay` of the benchmark `public_run` measures real ones."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """The real run for which a swarm stands.

    Attributes:
        assumed_link: What the aggregators believe their `aggregator_link` to be.
        guest_links: The guests get these in turn.
        gossip_mbit: What each node's upload is lowered by, because small messages take no time in the simulator.
    """

    num_parameters: int = NUM_PARAMETERS
    num_aggregators: int = NUM_AGGREGATORS
    round_s: float = ROUND_S
    num_fragments: int = 1
    aggregator_link: Link = SERVER_LINK
    assumed_link: Link = SERVER_LINK
    guest_links: tuple[Link, ...] = (Link(50, 50),)
    gossip_mbit: float = 0.0
    costs: Costs = ASSUMED_COSTS


THREE_SERVERS = Setup()


def _compute_real_round_s(num_coordinates: int, num_aggregators: int) -> float:
    return compute_affordable_round_s(SCALE * num_coordinates, num_aggregators)


@contextlib.contextmanager
def scale_limits() -> Iterator[None]:
    """Shrink the nodes' limits together with the model."""
    requests_per_peer = multipart.REQUESTS_PER_PEER
    with contextlib.ExitStack() as stack:
        modules = [module for name, module in sys.modules.items() if name.startswith(SCALED_PACKAGES)]
        for module in modules:
            values = {name: getattr(module, name) / SCALE for name in SCALED_CONSTANTS if hasattr(module, name)}
            if hasattr(module, "PART_BYTES"):
                values["PART_BYTES"] = requests_per_peer * PART_BYTES // SCALE
            if hasattr(module, "REQUESTS_PER_PEER"):
                values["REQUESTS_PER_PEER"] = 1
            for name, value in values.items():
                stack.enter_context(mock.patch.object(module, name, value))
        # These timers have nothing to do here, and would take much of the simulation's time.
        stack.enter_context(mock.patch("spikemesh.public.guest.contact.REDIAL_S", 120.0))
        stack.enter_context(mock.patch("spikemesh.swarm.sync.housekeeping.PERIOD_S", ROUND_S))
        stack.enter_context(
            mock.patch("spikemesh.swarm.sync.uploads.compute_affordable_round_s", _compute_real_round_s)
        )
        cache_bytes = multipart.MAX_CACHE_BYTES // SCALE
        stack.enter_context(mock.patch.object(multipart.MemoryPartCache.__init__, "__defaults__", (cache_bytes,)))
        yield


async def offload_slowly(costs: Costs, work: Callable[..., Any], /, *args: Any) -> Any:
    """Run blocking work in the event loop, and let merges and screening take as long as `costs` says."""
    name = getattr(work, "__name__", "")
    if name == "_insert_within_budget" and args[0]:
        blobs = work.__self__._ledger.store.blobs  # type: ignore[attr-defined]
        for record, delta in args[0]:  # `Ledger.insert` stores the deltas first, and peers can then download them.
            blobs.put_verified(record.body.delta_hash, delta)
        await asyncio.sleep(costs.merge_s)
    elif name in ("adopt", "publish_aggregate"):
        await asyncio.sleep(costs.merge_s)
    elif name == "_screen":
        _, _, cohort, *_ = args
        gradient_s = costs.gradient_s if cohort[0].update.fragment == 0 else 0.0
        await asyncio.sleep(gradient_s + costs.close_s + costs.close_s_per_update * len(cohort))
    return work(*args)


async def _retry(request: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    while True:
        with contextlib.suppress(PeerUnreachable):
            return await request()
        await asyncio.sleep(10.0)


class _Blobs(MemoryBlobs):
    """A node's blobs, and the stand-ins for its chunks."""

    def __init__(self) -> None:
        super().__init__()
        self.stand_ins: dict[bytes, bytes] = {}

    def has(self, digest: bytes) -> bool:
        return super().has(digest) or digest in self.stand_ins

    def _read(self, digest: bytes) -> bytes:
        return self.stand_ins.get(digest) or super()._read(digest)


class PublicSwarm:
    """The aggregators of a `Setup` and any number of guests. Use it as an async context manager, inside `scale_limits`.

    Attributes:
        guests: The honest guests that have caught up, and train.
        lags_s: For each aggregate and each of these guests, the time from the aggregate's signing until the guest has
            merged it.
        num_snapshots: How often a node has downloaded the chunks.
    """

    def __init__(self, setup: Setup = THREE_SERVERS, *, gossip: GossipConfig, num_chunks: int | None = None) -> None:
        self._setup = setup
        num_coordinates = setup.num_parameters // SCALE
        self.theta0 = np.linspace(-1, 1, num_coordinates, dtype=np.float32)
        self._initial_weights = self.theta0.tobytes()
        self.genesis = replace(
            PUBLIC_GENESIS,
            round_s=setup.round_s,
            num_fragments=setup.num_fragments,
            tensors=(TensorSpec("w", (num_coordinates,), num_coordinates, False),),
            init_hash=blake3(self._initial_weights).digest(),
            init_bytes=len(self._initial_weights),
        )
        self.run_id = compute_run_id(self.genesis)
        self.rng = random.Random(0)
        num_chunks = num_chunks or count_chunks(setup.num_parameters)
        manifest_bytes = 40 * count_chunks(setup.num_parameters)
        self.network = LimitedNetwork(
            bytes_per_s=LINK_BYTES_PER_S,
            rng=self.rng,
            find_real_bytes=cache(self._find_real_bytes),
            manifest_bytes=manifest_bytes,
        )
        self.aggregators: list[Node] = []
        self.guests: list[SimulatedGuest] = []
        self.lags_s: list[float] = []
        self.num_snapshots = 0
        self._gossip = gossip
        self.model = QuadraticModel(self.theta0)
        stand_ins = (self.rng.randbytes(CHUNK_BYTES // SCALE) for _ in range(num_chunks))
        self._stand_ins = {blake3(data).digest(): data for data in stand_ins}
        self._tasks: list[asyncio.Task[Any]] = []
        self._indices = itertools.count()
        self._aggregates: dict[bytes, float] = {}  # When each was signed.
        self._lacking: dict[bytes, list[SimulatedGuest]] = {}

    async def __aenter__(self) -> PublicSwarm:
        for _ in range(self._setup.num_aggregators):
            self.aggregators.append(await self.start_node())
        admin = self.aggregators[0].admin
        assert admin is not None
        for aggregator in self.aggregators[1:]:
            # An aggregator's rounds begin when it is named.
            await asyncio.sleep(self.rng.uniform(0, self._setup.round_s))
            await admin.apply(AddSealer(aggregator.id))
        await asyncio.sleep(5 * self._gossip.period_s)
        self.spawn(self._watch_lags())
        return self

    async def __aexit__(self, *_error: object) -> None:
        for task in self._tasks:
            task.cancel()
        results = await asyncio.gather(*self._tasks, return_exceptions=True)
        for transport in list(self.network.transports.values()):
            await transport.close()
        for result in results:
            if isinstance(result, Exception):
                raise result

    def _find_real_bytes(self, digest: bytes, num_bytes: int) -> float:
        """Return the size for which a blob stands. Call this when it is first sent, while an aggregate is still new."""
        setup = self._setup
        for aggregator in self.aggregators:
            for record in aggregator.ledger.records.iter_newest(NUM_AGGREGATORS * setup.num_fragments):
                if record.body.delta_hash == digest and record.body.aggregate is not None:
                    fraction = compute_aggregate_fraction(setup.num_aggregators)
                    return estimate_delta_bytes(setup.num_parameters // setup.num_fragments, fraction)
        return SCALE * num_bytes

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run `work` in the background until the swarm is closed."""
        self._tasks.append(asyncio.ensure_future(work))
        return self._tasks[-1]

    async def start_node(
        self,
        *,
        has_weights: bool = True,
        needs_slot: bool = False,
        prepare: Callable[[Node], None] | None = None,
        index: int | None = None,
    ) -> Node:
        """Start a node that knows only the founder. It downloads the initial weights unless it `has_weights`.

        Args:
            index: Decides its key. The default is the next unused one.
        """
        setup = self._setup
        if index is None:
            index = next(self._indices)
        rng = random.Random(self.rng.random())
        contacts = tuple(aggregator.transport.address for aggregator in self.aggregators[:1])
        transport = LimitedTransport(self.network, peer_id(index))
        link = (
            setup.aggregator_link
            if index < setup.num_aggregators
            else setup.guest_links[index % len(setup.guest_links)]
        )
        transport.upload_bytes_per_s = (link.upload_mbit - setup.gossip_mbit) * 1e6 / 8
        transport.download_bytes_per_s = link.download_mbit * 1e6 / 8
        await transport.open()

        blobs = _Blobs()
        if has_weights:
            blobs.put_verified(self.genesis.init_hash, self._initial_weights)
            blobs.stand_ins = self._stand_ins
        store = MemoryStore()
        store.blobs = blobs
        node = Node(
            identity=make_identity(index),
            ledger=Ledger(store, self.genesis, self.run_id, self.theta0, budget_bytes=0),
            transport=transport,
            clock=VirtualClock(),
            rng=rng,
            admin_key=ADMIN_KEY if index == 0 else None,
            gossip=self._gossip,
            offload=partial(offload_slowly, setup.costs),
        )
        # A header does not shrink with the model, and must not cost the aggregator slots.
        update_ratio = Selection().count_bytes(len(self.theta0)) / Selection().count_bytes(setup.num_parameters)
        assumed_link = Link(*(mbit * update_ratio for mbit in setup.assumed_link))
        screening = self.model.screening if index < setup.num_aggregators else None
        node.extension = PublicExtension(node, screening, assumed_link)
        # The aggregators are the only members. Asking the ledger instead would take a third of the simulation's time.
        node.peers.is_member = set(map(peer_id, range(setup.num_aggregators))).__contains__  # type: ignore[assignment, method-assign]
        self._use_stand_ins(node, blobs)
        if prepare is not None:
            prepare(node)
        transport.is_member = node.peers.is_member
        transport.is_established = node.peers.is_established
        if not has_weights:
            node.add_contacts(contacts)
            download = partial(download_initial_weights, node, contacts)
            await _retry(partial(node.extension.download_when_admitted, download) if needs_slot else download)
            store.pieces = MemoryBlobs()
        await transport.start(node.handler)
        self.spawn(node.run())
        await node.bootstrap(contacts)
        return node

    def _use_stand_ins(self, node: Node, blobs: _Blobs) -> None:
        catch_up = node.catch_up
        page_digest = next(iter(self._stand_ins))
        is_model = node.uploads._is_model

        def is_model_or_stand_in(digest: bytes) -> bool:
            return is_model(digest) or (digest in self._stand_ins and digest != page_digest)

        def copy_from_aggregator(digest: bytes) -> None:
            for aggregator in self.aggregators:
                if aggregator.ledger.store.blobs.has(digest):
                    blobs.put_verified(digest, aggregator.ledger.store.blobs.get(digest))

        async def fetch_page(page: BlobRef, sources: Sequence[Source]) -> None:
            await catch_up.download(page_digest, len(self._stand_ins[page_digest]), sources)
            copy_from_aggregator(page.hash)

        async def download_chunks(sizes: dict[bytes, int], sources: Sequence[Source]) -> None:
            self.num_snapshots += 1
            for digest in sizes:
                copy_from_aggregator(digest)
            try:
                # Stand-ins that an interrupted attempt has stored are kept, as chunks are.
                stored = set(blobs.hashes())
                missing = {digest: len(data) for digest, data in self._stand_ins.items() if digest not in stored}
                await CatchUp._download_chunks(catch_up, missing, sources)
            except BaseException:
                for digest in sizes:
                    blobs.delete(digest)
                raise
            blobs.stand_ins = self._stand_ins
            for digest in self._stand_ins:
                blobs.delete(digest)

        def are_deltas_cheaper(start: Manifest, manifest: Manifest) -> bool:
            """A newcomer needs the chunks, as it would after the first hours of a run."""
            if len(node.ledger.records):  # It has joined before the first seal, and computes its chunks.
                blobs.stand_ins = self._stand_ins
            is_newcomer = not blobs.stand_ins
            return not is_newcomer and CatchUp._are_deltas_cheaper(catch_up, start, manifest)

        node.uploads._is_model = is_model_or_stand_in  # type: ignore[method-assign]
        catch_up._are_deltas_cheaper = are_deltas_cheaper  # type: ignore[method-assign]
        catch_up._fetch_unless_stored = fetch_page  # type: ignore[assignment, method-assign]
        catch_up._download_chunks = download_chunks  # type: ignore[method-assign]

    async def add_guests(self, count: int) -> None:
        """Start guests that have the initial weights. One after another, each would wait for the aggregates so far."""
        for node in await asyncio.gather(*(self.start_node() for _ in range(count))):
            self.guests.append(SimulatedGuest(node, self.model, signal=SIGNAL))
            self.spawn(self.guests[-1].train())

    async def follow_link(self) -> None:
        """Be a guest that starts with nothing, waits for a slot, and then trains."""
        guest = SimulatedGuest(await self.start_node(has_weights=False, needs_slot=True), self.model, signal=SIGNAL)
        self.guests.append(guest)
        await guest.train()

    async def measure_delays_s(self, duration_s: float) -> list[float]:
        """Return the delay of each fragment that the guests hand over during the next `duration_s`.

        That is the time from when its guest takes it out of the weights until it trains on weights that hold it. This
        returns once all those fragments have come back, but after at most twice `duration_s`. One that has not come
        back by then counts with the time that it has taken so far.
        """
        loop = asyncio.get_running_loop()
        costs = self._setup.costs
        deadline_s = loop.time() + 2 * duration_s
        timers: list[asyncio.Task[float]] = []

        async def time_update(node: Node, update: Update) -> float:
            account = get_guest(node).account
            fragment = (update.seq, update.fragment)
            start_s = loop.time()
            async with give_up_after(deadline_s - start_s):
                await node.admission.wait_for(lambda: fragment not in account.list_unmerged(node.ledger.records))
            return costs.publish_s + loop.time() - start_s + costs.rebase_s

        def start_timer(node: Node, record: Record) -> None:
            timers.append(self.spawn(time_update(node, record.body)))

        for guest in self.guests:
            guest.on_submit = partial(start_timer, guest.node)
        await asyncio.sleep(duration_s)
        for guest in self.guests:
            guest.on_submit = None
        return await asyncio.gather(*timers)

    async def time_newcomer(self) -> float:
        """Start a node with nothing, and return the seconds until it has all aggregates that the founder has."""
        start_s = asyncio.get_running_loop().time()
        node = await self.start_node(has_weights=False)
        while node.ledger.replica.digest != self.aggregators[0].ledger.replica.digest:
            await asyncio.sleep(LAG_POLL_S)
        return asyncio.get_running_loop().time() - start_s

    async def seal_after_next_aggregate(self) -> None:
        """Have the first aggregator seal at the worst moment, when no other node has its newest aggregate yet."""
        aggregator = self.aggregators[0]
        known = set(aggregator.ledger.records.tail)

        def has_new_aggregate() -> bool:
            tail = aggregator.ledger.records.tail
            return any(key not in known and record.body.signer == aggregator.id for key, record in tail.items())

        await aggregator.admission.wait_for(has_new_aggregate)
        await aggregator.sealer.seal()

    @property
    def num_aggregates(self) -> int:
        return len(self._aggregates)

    @property
    def worst_lag_s(self) -> float:
        """The longest lag so far, including that of the aggregates which some guest still lacks."""
        now_s = asyncio.get_running_loop().time()
        return max([0.0, *self.lags_s, *(now_s - self._aggregates[record_id] for record_id in self._lacking)])

    async def _watch_lags(self) -> None:
        while True:
            await asyncio.sleep(LAG_POLL_S)
            now_s = asyncio.get_running_loop().time()
            for aggregator in self.aggregators:
                for record in aggregator.ledger.records.iter_newest(NUM_AGGREGATORS * self._setup.num_fragments):
                    if record.body.aggregate is not None and record.id not in self._aggregates:
                        self._aggregates[record.id] = record.body.time_s
                        self._lacking[record.id] = list(self.guests)
            for record_id, guests in list(self._lacking.items()):
                lacking = [guest for guest in guests if record_id not in guest.node.ledger.records]
                self.lags_s += [now_s - self._aggregates[record_id]] * (len(guests) - len(lacking))
                self._lacking[record_id] = lacking
                if not lacking:
                    del self._lacking[record_id]
