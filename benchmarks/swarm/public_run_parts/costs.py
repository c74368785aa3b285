"""Measure what a public run of `10b` costs a guest in traffic, and a sealer in time, traffic and memory.

Both parts run the real codec, aggregator and ledger on some of the tensors of `10b`, and scale the results to all of
them. That is sound because this code works on one tile or one matrix at a time. The tensors keep their shapes, on which
the cost of orthogonalizing depends. The pools change random parameters, which is the worst case for their size. No GPU
is used, so its time comes from the planner's rule of thumb. The part `relaying` simulates the network.
"""

from __future__ import annotations

import math
import re
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import numpy as np
from blake3 import blake3

from benchmarks.common.report import Report
from spikemesh.lm.plan.planner import RunPlan, Scenario, plan_run
from spikemesh.lm.plan.sealer import COPY_BYTES_PER_S, estimate_device_s
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train.memory import PROCESS_BYTES
from spikemesh.swarm.codec import (
    DENSE,
    QuantizedDelta,
    Selection,
    SignDelta,
    compute_run_id,
    encode_signs,
    encode_tiles,
    max_delta_bytes,
    read_signs,
    sign_record,
)
from spikemesh.swarm.crdt import WEIGHT_ONE, Genesis, PoolEntry, Record, Update
from spikemesh.swarm.crdt.sealing import seal
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.pooling.aggregator import Aggregator, ClosedBatch
from spikemesh.swarm.pooling.batch import Submitted
from spikemesh.swarm.pooling.limits import CLOSING_SHARE, compute_default_round_s
from spikemesh.swarm.pooling.link import FAST_LINK, PROTOCOL_OVERHEAD
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.swarm.roles.scorer import REST_RATIO
from spikemesh.swarm.roles.sealer import SEAL_DELTAS, sign_draft
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import TILE_COORDINATES, LrMultiplier, TensorSpec, Vector, iter_tiles
from spikemesh.utils.files.scratch import Blob

PRESET = load_preset("10b")
NUM_PARAMETERS = PRESET.model.layout.num_parameters
NUM_GUESTS = 200
NUM_SEALERS = 3
SEALER_MBIT = 100
BATCH_UPDATES = math.ceil(NUM_GUESTS / NUM_SEALERS)
ROUND_S = compute_default_round_s(NUM_PARAMETERS, NUM_SEALERS)
SWARM = f"10b, {NUM_GUESTS} guests, {NUM_SEALERS} sealers"

TENSORS = PRESET.model.layout.tensor_specs()
BLOCK = tuple(spec for spec in TENSORS if spec.name.startswith("blocks.0."))
"""One of the model's equal blocks. At this size, the sums and the outer state are on disk, as those of `10b` are."""
EMBEDDING = tuple(spec for spec in TENSORS if spec.name == "embedding.weight")
"""The largest matrix. It stands for all parameters outside the blocks, since the output layer has its shape."""
BLOCKS_SHARE = sum(spec.num_coordinates for spec in TENSORS if spec.name.startswith("blocks.")) / NUM_PARAMETERS

GPU_LIBRARY_BYTES = 2e9
"""An allowance for the main memory of CUDA's libraries, which cannot be measured without a GPU."""

FIXED_POINT_EXPONENT = -26
DAY_S = 86_400


@dataclass(frozen=True)
class RepeatedTile:
    """A `Vector` that takes no memory. It stands for the initial weights, and for a gradient that is on a GPU."""

    shape: tuple[int, ...]
    tile: np.ndarray = field(default_factory=lambda: np.random.default_rng(0).standard_normal(TILE_COORDINATES, "f4"))
    dtype = np.dtype(np.float32)

    def __getitem__(self, span: slice, /) -> np.ndarray:
        start, stop, _ = span.indices(self.shape[0])
        offset = start % TILE_COORDINATES
        return self.tile[offset : offset + stop - start].copy()


class Sealer:
    """The ledger and the aggregator of a sealer whose guests are established.

    Attributes:
        cpu_s: The CPU time of each kind of work since this was last cleared.
    """

    def __init__(self, store: Store, tensors: Sequence[TensorSpec], batch_size: int) -> None:
        num_coordinates = _count_coordinates(tensors)
        self._identity = Identity.generate()
        self._rng = np.random.default_rng(0)
        self._gradient = RepeatedTile((num_coordinates,))
        self._guests = sorted(self._rng.bytes(32) for _ in range(batch_size))
        self._seq = 1
        self.cpu_s = defaultdict[str, float](float)
        genesis = Genesis(
            name="costs",
            admin=Identity.generate().id,
            founder=self._identity.id,
            default_invite=Identity.generate().id,
            is_public=True,
            link=FAST_LINK,
            model={},
            train={},
            outer={},
            tensors=tuple(tensors),
            init_hash=bytes(32),
            init_bytes=4 * num_coordinates,
        )
        self.ledger = Ledger(store, genesis, compute_run_id(genesis), RepeatedTile((num_coordinates,)))
        model = PoolingModel(
            compute_gradient=self._compute_gradient,
            compare_losses=self._compare_losses,
            estimate_change=lambda _: 0.01,
            round_tokens=PRESET.train.round_tokens,
            lr_multipliers=[LrMultiplier(slice(0, num_coordinates), 0.5)],
        )
        self._aggregator = Aggregator(
            model,
            tensors=tensors,
            fixed_point_exponent=FIXED_POINT_EXPONENT,
            rng=self._rng,
            scratch_folder=store.folder,
        )

        # A dense first pool establishes the guests, and makes the sum as large as it is late in a run.
        entry = partial(PoolEntry, seq=1, round=1, num_updates=1, num_tokens=1, reputation=9.0, is_established=True)
        entries = tuple(entry(key=key) for key in self._guests)
        first = ClosedBatch(entries=entries, delta=self._make_dense_pool(), loss_change=None, rejections=())
        (record,) = self.merge(first, 1)
        self._aggregator.observe(record.body, is_own=True)
        self.seal()

    @contextmanager
    def _count_time(self, work: str) -> Iterator[None]:
        start_s = time.process_time()
        yield
        self.cpu_s[work] += time.process_time() - start_s

    def _compute_gradient(self, theta: Vector) -> Vector:
        _read_all(theta)
        return self._gradient

    def _compare_losses(self, thetas: Sequence[Vector]) -> list[np.ndarray]:
        for theta in thetas:
            _read_all(theta)
        return [np.ones(8)] * len(thetas)

    def _make_dense_pool(self) -> Blob:
        def make_tile(span: slice) -> QuantizedDelta:
            values = 0.01 * self._gradient[span]
            return QuantizedDelta.from_values(values, np.arange(len(values)), len(values), DENSE, FIXED_POINT_EXPONENT)

        num_coordinates = self.ledger.num_coordinates
        return encode_tiles(map(make_tile, iter_tiles(num_coordinates)), num_coordinates, self.ledger.store.folder)

    def _make_signs(self) -> Blob:
        """Return an encoded sign delta that goes against the gradient in a random 5/8 of the parameters."""
        num_coordinates = self.ledger.num_coordinates
        downhill = SignDelta.from_values(-0.01 * self._gradient.tile, Selection()).groups
        groups = np.resize(downhill, (Selection().count_groups(num_coordinates), downhill.shape[1]))
        first, second, third = self._rng.integers(256, size=(3, *groups[:, 1:].shape), dtype=np.uint8)
        groups[:, 1:] ^= first & (second | third)
        return encode_signs([SignDelta(num_coordinates, Selection(), groups)], num_coordinates)

    def _describe(self, signer: bytes, delta: Blob, **fields: object) -> Update:
        return Update(
            run_id=self.ledger.run_id,
            signer=signer,
            weight=WEIGHT_ONE,
            delta_hash=blake3(delta).digest(),
            delta_bytes=len(delta),
            seq=self._seq,
            round=self._seq,
            **fields,  # type: ignore[arg-type]
        )

    def receive_batch(self, size: int | None = None) -> list[Submitted]:
        """Validate and store one new update of each guest, or of the first `size` guests."""
        self._seq += 1
        batch = []
        for key in self._guests[:size]:
            blob = self._make_signs()
            update = self._describe(key, blob, num_tokens=PRESET.train.round_tokens, name="n" * 32)
            with self._count_time("receiving"):
                path = self.ledger.store.folder / key.hex()
                path.write_bytes(blob)
                stored = np.memmap(path, mode="r").data
                assert blake3(stored).digest() == update.delta_hash
                delta = read_signs(stored, num_coordinates=self.ledger.num_coordinates)
            batch.append(Submitted(update, delta, update.num_tokens))
        return batch

    def close(self, batch: list[Submitted], work: str = "closing") -> ClosedBatch:
        theta = self.ledger.materialize(self.ledger.replica.accumulator)
        with self._count_time(work):
            closed = self._aggregator.close_batch(
                batch, theta, num_sealers=NUM_SEALERS, now_s=0.0, progress=0.0, max_tokens=math.inf
            )
        assert not any(closed.rejections), "a rejected update would cost less"
        return closed

    def merge(self, closed: ClosedBatch, num_copies: int) -> list[Record]:
        """Sign this many pools with the same content. Validate them, and add them to the model in one pass."""
        records = []
        num_tokens = sum(entry.num_tokens for entry in closed.entries)
        with self._count_time("merging"):
            for _ in range(num_copies):
                self._seq += 1
                update = self._describe(self._identity.id, closed.delta, pool=closed.entries, num_tokens=num_tokens)
                self.ledger.sums.check_delta(update, closed.delta)
                records.append(sign_record(update, self._identity.private_key))
            inserted = self.ledger.insert(records, {update.delta_hash: closed.delta})
        assert inserted == records
        return records

    def seal(self) -> None:
        ledger = self.ledger
        with self._count_time("sealing"):
            draft = seal(ledger.records, self._identity.id, ledger.store.blobs.has)
            is_adopted = ledger.adopt(sign_draft(ledger, draft, ledger.seal(draft), self._identity))
        assert is_adopted and not ledger.records.tail


def _read_all(vector: Vector) -> None:
    for span in iter_tiles(vector.shape[0]):
        vector[span]


def _plan() -> RunPlan:
    scenario = Scenario(num_workers=NUM_GUESTS, mbit=50, keep_gb=4, is_public=True, num_sealers=NUM_SEALERS)
    return plan_run(PRESET, scenario)


def _count_coordinates(tensors: Sequence[TensorSpec]) -> int:
    return sum(spec.num_coordinates for spec in tensors)


def _count_pools_per_seal(num_coordinates: int, pool_bytes: int) -> int:
    return math.ceil(SEAL_DELTAS * max_delta_bytes(num_coordinates) / pool_bytes)


@contextmanager
def _open_sealer(tensors: Sequence[TensorSpec], batch_size: int) -> Iterator[Sealer]:
    """Yield a sealer that has closed one batch, so that its next one starts from a remainder."""
    with tempfile.TemporaryDirectory() as folder, Store.open(Path(folder)) as store:
        sealer = Sealer(store, tensors, batch_size)
        sealer.close(sealer.receive_batch(1))
        sealer.cpu_s.clear()
        yield sealer


def measure_traffic(report: Report) -> None:
    """Report the traffic of a guest and a sealer, from the sizes of encoded updates, pools, records and manifests."""
    plan = _plan()
    num_coordinates = _count_coordinates(BLOCK)
    scale = NUM_PARAMETERS / num_coordinates
    with _open_sealer(BLOCK, BATCH_UPDATES) as sealer:
        batch = sealer.receive_batch()
        closed = sealer.close(batch)
        (record,) = sealer.merge(closed, 1)
        sealer.seal()
        manifest_bytes = scale * len(sealer.ledger.manifest.signed.wire)
    update_bytes = scale * batch[0].update.delta_bytes
    pool_bytes = scale * len(closed.delta)
    note = f"encoded at {num_coordinates:,} parameters, and scaled to {NUM_PARAMETERS:,}"
    report.record("traffic.update", update_bytes / 1e6, "MB", note=note)
    report.record("traffic.pool", pool_bytes / 1e6, "MB", note=f"of {len(batch)} updates; {note}")
    report.at_most("traffic.round", ROUND_S / 60, "min", target=20, note=f"the default; {SWARM}")

    # A record arrives twice, the second time in a page of the history. A guest computes the chunks of a manifest.
    pools_per_seal = _count_pools_per_seal(num_coordinates, len(closed.delta))
    bytes_per_pool = pool_bytes + 2 * len(record.wire) + manifest_bytes / pools_per_seal
    daily_gb_per_byte = (1 + PROTOCOL_OVERHEAD) * DAY_S / ROUND_S / 1e9
    pooled_gb = daily_gb_per_byte * NUM_SEALERS * bytes_per_pool
    own_gb = daily_gb_per_byte * update_bytes
    text_gb = daily_gb_per_byte * plan.round_tokens * plan.text_bytes / plan.num_tokens
    conditions = f"{SWARM}; always online; with an assumed {PROTOCOL_OVERHEAD:.0%} for packets and repeats"
    note = f"pools, records and manifests, and {text_gb:.2f} GB of uncompressed text; {conditions}"
    report.at_most("traffic.download", pooled_gb + text_gb, "GB per day", target=30, note=note)
    note = f"if it uploads as much as it gets from peers, of which {own_gb:.1f} GB are its own updates; {conditions}"
    report.at_most("traffic.upload", pooled_gb, "GB per day", target=30, note=note)
    report.record("traffic.join", plan.join_bytes / 1e9, "GB", note="once, at the end of the run; from the planner")

    sealer_bytes = (1 + PROTOCOL_OVERHEAD) * (BATCH_UPDATES * update_bytes + (NUM_SEALERS - 1) * bytes_per_pool)
    note = f"a sealer's mean download, and the upload with which it makes up for its guests' own updates; {conditions}"
    report.at_most("traffic.sealer", 8 * sealer_bytes / ROUND_S / 1e6, "Mbit/s", target=SEALER_MBIT, note=note)


@contextmanager
def _watch_memory() -> Iterator[list[int]]:
    """Sample the private memory of this process. Mapped files do not count, because the system can drop them."""
    samples: list[int] = []
    is_done = threading.Event()

    def sample() -> None:
        while not samples or not is_done.wait(0.02):
            (kilobytes,) = re.findall(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())
            samples.append(1024 * int(kilobytes))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        is_done.set()
        thread.join()


def _measure_block() -> dict[str, float]:
    """Return the CPU time of each kind of a sealer's work in one round, in ns per parameter of a block."""
    num_coordinates = _count_coordinates(BLOCK)
    with _open_sealer(BLOCK, BATCH_UPDATES) as sealer:
        closed = sealer.close(sealer.receive_batch())
        for _ in range(NUM_SEALERS):
            sealer.merge(closed, 1)
        cpu_s = dict(sealer.cpu_s)

        sealer.close(sealer.receive_batch(1), "closing_one")
        cpu_s["closing_one"] = sealer.cpu_s["closing_one"]

        pools_per_seal = _count_pools_per_seal(num_coordinates, len(closed.delta))
        sealer.merge(closed, pools_per_seal - NUM_SEALERS)
        sealer.seal()
        cpu_s["sealing"] = sealer.cpu_s["sealing"] * NUM_SEALERS / pools_per_seal
    return {work: 1e9 * seconds / num_coordinates for work, seconds in cpu_s.items()}


def _measure_embedding() -> float:
    """Return the CPU time for closing a batch of one update, in ns per parameter of the embedding."""
    with _open_sealer(EMBEDDING, 1) as sealer:
        sealer.close(sealer.receive_batch())
    return 1e9 * sealer.cpu_s["closing"] / _count_coordinates(EMBEDDING)


def measure_sealer(report: Report) -> None:
    """Report the share of a sealer's time that pooling takes, and its main memory."""
    plan = _plan()
    assert plan.sealers is not None
    report.record("sealer.batch", BATCH_UPDATES, "updates", note=SWARM)
    with _watch_memory() as samples:
        costs_ns = _measure_block()
        embedding_ns = _measure_embedding()
    note = "without torch; the peak, while the embedding is orthogonalized"
    report.record("sealer.private_memory", max(samples) / 1e9, "GB", note=note)

    # Only the outer step depends on the shapes. Each further update costs the same anywhere in the model.
    extra_ns = (1 - BLOCKS_SHARE) * (embedding_ns - costs_ns["closing_one"])
    costs_ns["closing"] += extra_ns
    costs_ns["closing_one"] += extra_ns
    for work, cost_ns in costs_ns.items():
        note = "from one block and the embedding" if work.startswith("closing") else "from one block"
        report.record(f"sealer.{work}", cost_ns, "CPU ns per parameter and round", note=note)

    host_s = (sum(costs_ns.values()) - costs_ns["closing_one"]) * 1e-9 * NUM_PARAMETERS
    device_s = estimate_device_s(PRESET, plan.inputs[0].value)
    report.record("sealer.host_time", host_s, "s", note=f"per round of {ROUND_S:.0f} s; scaled from the above")
    note = f"a rule of thumb for the gradient and the losses, and copies at an assumed {COPY_BYTES_PER_S / 1e9:g} GB/s"
    report.record("sealer.device_time", device_s, "s", note=note)
    share = (host_s + device_s) / ROUND_S
    note = f"{SWARM}; one core and the GPU in turn; without the network's encryption and waits for the disk"
    report.at_most("sealer.time_share", 100 * share, "%", target=100 * CLOSING_SHARE, note=note)
    note = "the same, plus the most that the validation curve may take, although another core can do that"
    report.record("sealer.time_share_with_curve", 100 * (share + 1 / (1 + REST_RATIO)), "%", note=note)

    mapped_bytes = BATCH_UPDATES * plan.update_bytes + plan.sealers.pool_bytes
    memory_bytes = max(samples) + mapped_bytes + PROCESS_BYTES + GPU_LIBRARY_BYTES
    note = (
        f"the measured peak, {mapped_bytes / 1e9:.1f} GB for a whole batch in the file cache, torch, "
        f"and an assumed {GPU_LIBRARY_BYTES / 1e9:g} GB for CUDA"
    )
    report.at_most("sealer.memory", memory_bytes / 1e9, "GB", target=12, note=note)
