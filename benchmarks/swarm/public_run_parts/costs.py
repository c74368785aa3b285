"""Measure what a public run of `10b` costs a guest in traffic, and a sealer in time and memory.

Both parts run the real codec, aggregator and ledger on a shorter vector, and scale the results to the parameters of
`10b`. That is sound because all of this code works on one tile of the vector at a time. The updates change random
parameters, which is the worst case for their size. No GPU is used, so its time comes from the estimated speed of a T4.
"""

from __future__ import annotations

import math
import re
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import numpy as np
from blake3 import blake3

from benchmarks.common.report import Report
from spikemesh.diloco.outer.step import compute_update_weight
from spikemesh.lm.planner import RunPlan, Scenario, plan_run
from spikemesh.lm.presets import load_preset
from spikemesh.lm.sealer_plan import COPY_BYTES_PER_S, estimate_device_s
from spikemesh.lm.train.memory import PROCESS_BYTES
from spikemesh.run.capacity import PROTOCOL_OVERHEAD
from spikemesh.swarm.codec import (
    DENSE,
    TOP_K,
    PackedDelta,
    QuantizedDelta,
    compute_run_id,
    encode_tiles,
    max_delta_bytes,
    open_delta,
    sign_record,
)
from spikemesh.swarm.crdt import WEIGHT_ONE, Genesis, PoolEntry, Record, Update
from spikemesh.swarm.crdt.sealing import seal
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.pooling.aggregator import Aggregator, ClosedBatch, Submitted
from spikemesh.swarm.pooling.deltas import DELTAS_PER_PASS
from spikemesh.swarm.pooling.limits import compute_interval_s
from spikemesh.swarm.pooling.model import PoolingModel
from spikemesh.swarm.roles.scorer import REST_RATIO
from spikemesh.swarm.roles.sealer import SEAL_DELTAS, sign_draft
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import TILE_COORDINATES, LrMultiplier, TensorSpec, Vector, iter_tiles
from spikemesh.utils.files.scratch import Blob

PRESET = load_preset("10b")
NUM_PARAMETERS = PRESET.model.layout.num_parameters
TOPK_FRACTION = PRESET.outer.topk_fraction
NUM_GUESTS = 200
NUM_SEALERS = 3
INTERVAL_S = compute_interval_s(NUM_PARAMETERS, TOPK_FRACTION, NUM_SEALERS)
SWARM = f"10b, {NUM_GUESTS} guests on T4s, {NUM_SEALERS} sealers"

TRAFFIC_COORDINATES = 4 * TILE_COORDINATES
SEALER_COORDINATES = 16 * TILE_COORDINATES
"""At this size, the sums and the remainder are on disk, as those of `10b` are."""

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

    def __init__(self, store: Store, num_coordinates: int, batch_size: int) -> None:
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
            model={},
            train={},
            outer={},
            tensors=(TensorSpec("weight", (num_coordinates,), num_coordinates, masked=False),),
            init_hash=bytes(32),
            init_bytes=4 * num_coordinates,
        )
        self.ledger = Ledger(store, genesis, compute_run_id(genesis), RepeatedTile((num_coordinates,)))
        model = PoolingModel(
            compute_gradient=self._compute_gradient,
            compare_losses=self._compare_losses,
            compute_weight=partial(compute_update_weight, TOPK_FRACTION),
            topk_fraction=TOPK_FRACTION,
            lr_multipliers=[LrMultiplier(slice(0, num_coordinates), 0.5)],
        )
        self._aggregator = Aggregator(
            model,
            num_coordinates=num_coordinates,
            fixed_point_exponent=FIXED_POINT_EXPONENT,
            rng=self._rng,
            scratch_folder=store.folder,
        )

        # A dense first pool establishes the guests, and makes the sum as large as it is late in a run.
        entry = partial(PoolEntry, seq=1, round=1, num_updates=1, num_tokens=1, reputation=2.0, is_established=True)
        entries = tuple(entry(key=key) for key in self._guests)
        first = ClosedBatch(entries=entries, delta=self._make_delta(1.0), loss_change=None, rejections=())
        (record,) = self.merge(first, 1)
        self._aggregator.observe(record.body, None, is_own=True)
        self.seal()

    @contextmanager
    def _count_time(self, work: str) -> Iterator[None]:
        start_s = time.process_time()
        yield
        self.cpu_s[work] += time.process_time() - start_s

    def _compute_gradient(self, theta: Vector) -> Vector:
        _read_all(theta)
        return self._gradient

    def _compare_losses(self, before: Vector, after: Vector) -> tuple[np.ndarray, np.ndarray]:
        _read_all(before)
        _read_all(after)
        return np.ones(8), np.ones(8)

    def _make_delta(self, fraction: float) -> Blob:
        """Return an encoded delta that changes random parameters, and in 60 % of them goes against the gradient."""
        rng = self._rng

        def make_tile(span: slice) -> QuantizedDelta:
            size = span.stop - span.start
            indices = np.sort(rng.choice(size, int(fraction * size), replace=False, shuffle=False))
            signs = -np.sign(self._gradient.tile[indices]) * np.where(rng.random(len(indices)) < 0.6, 1, -1)
            values = (0.01 * signs * (1 + 0.2 * rng.exponential(size=len(indices)))).astype(np.float32)
            codebook = DENSE if fraction == 1 else TOP_K
            return QuantizedDelta.from_values(values, indices, size, codebook, FIXED_POINT_EXPONENT)

        num_coordinates = self.ledger.num_coordinates
        return encode_tiles(map(make_tile, iter_tiles(num_coordinates)), num_coordinates, self.ledger.store.folder)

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
            delta = self._make_delta(TOPK_FRACTION)
            update = self._describe(key, delta, num_tokens=PRESET.train.round_tokens, name="n" * 32)
            with self._count_time("validating"):
                self.ledger.sums.check_delta(update, delta)
                path = self.ledger.store.folder / key.hex()
                path.write_bytes(delta)
            batch.append(Submitted(update, partial(self._open, path)))
        return batch

    def _open(self, path: Path) -> PackedDelta:
        return open_delta(np.memmap(path, mode="r").data, num_coordinates=self.ledger.num_coordinates)

    def close(self, batch: list[Submitted], work: str = "closing") -> ClosedBatch:
        theta = self.ledger.materialize(self.ledger.replica.accumulator)
        workers = [guest.to_bytes(32) for guest in range(NUM_GUESTS)]
        with self._count_time(work):
            closed = self._aggregator.close_batch(batch, theta, active_workers=workers, now_s=0.0, max_tokens=None)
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


def _get_round_s(plan: RunPlan) -> float:
    """Return the time of a round's steps alone. Any wait would make a guest send less."""
    return PRESET.train.round_tokens / plan.inputs[0].value


def _count_batch_updates(plan: RunPlan) -> int:
    return math.ceil(NUM_GUESTS / NUM_SEALERS * INTERVAL_S / _get_round_s(plan))


def _count_pools_per_seal(num_coordinates: int, pool_bytes: int) -> int:
    return math.ceil(SEAL_DELTAS * max_delta_bytes(num_coordinates) / pool_bytes)


@contextmanager
def _open_sealer(num_coordinates: int, batch_size: int) -> Iterator[Sealer]:
    with tempfile.TemporaryDirectory() as folder, Store.open(Path(folder)) as store:
        yield Sealer(store, num_coordinates, batch_size)


def measure_traffic(report: Report) -> None:
    """Report a guest's traffic per day, from the sizes of encoded updates, pools, records and manifests."""
    plan = _plan()
    scale = NUM_PARAMETERS / TRAFFIC_COORDINATES
    with _open_sealer(TRAFFIC_COORDINATES, _count_batch_updates(plan)) as sealer:
        sealer.close(sealer.receive_batch())  # The second pool also has the remainder of the first.
        batch = sealer.receive_batch()
        closed = sealer.close(batch)
        (record,) = sealer.merge(closed, 1)
        sealer.seal()
        manifest_bytes = scale * len(sealer.ledger.manifest.signed.wire)
    update_bytes = scale * batch[0].update.delta_bytes
    pool_bytes = scale * len(closed.delta)
    note = f"encoded at {TRAFFIC_COORDINATES:,} parameters, and scaled to {NUM_PARAMETERS:,}"
    report.record("traffic.update", update_bytes / 1e6, "MB", note=note)
    report.record("traffic.pool", pool_bytes / 1e6, "MB", note=f"of {len(batch)} updates; {note}")
    report.record("traffic.interval", INTERVAL_S, "s", note=f"between two pools of a sealer; {SWARM}")

    # A record arrives twice, the second time in a page of the history. A guest computes the chunks of a manifest.
    pools_per_seal = _count_pools_per_seal(TRAFFIC_COORDINATES, len(closed.delta))
    bytes_per_pool = pool_bytes + 2 * len(record.wire) + manifest_bytes / pools_per_seal
    pooled_gb = (1 + PROTOCOL_OVERHEAD) * bytes_per_pool * NUM_SEALERS * DAY_S / INTERVAL_S / 1e9
    rounds_per_day = DAY_S / _get_round_s(plan)
    own_gb = (1 + PROTOCOL_OVERHEAD) * rounds_per_day * update_bytes / 1e9
    round_text_bytes = PRESET.train.round_tokens * plan.text_bytes / plan.num_tokens
    text_gb = (1 + PROTOCOL_OVERHEAD) * rounds_per_day * round_text_bytes / 1e9
    conditions = f"{SWARM}; always online; with an assumed {PROTOCOL_OVERHEAD:.0%} for packets and repeats"
    note = f"pools, records and manifests, and {text_gb:.2f} GB of uncompressed text; {conditions}"
    report.at_most("traffic.download", pooled_gb + text_gb, "GB per day", target=30, note=note)
    note = f"mean, if guests relay everything to each other, and {own_gb:.2f} GB of own updates; {conditions}"
    report.at_most("traffic.upload", pooled_gb + own_gb, "GB per day", target=30, note=note)
    report.record("traffic.join", plan.join_bytes / 1e9, "GB", note="once, at the end of the run; from the planner")


@contextmanager
def _watch_memory() -> Iterator[list[int]]:
    """Sample the private memory of this process. Mapped files do not count, because the system can drop them."""
    samples: list[int] = []
    is_done = threading.Event()

    def sample() -> None:
        while not samples or not is_done.wait(0.1):
            (kilobytes,) = re.findall(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())
            samples.append(1024 * int(kilobytes))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        is_done.set()
        thread.join()


def _measure_interval(num_coordinates: int, batch_size: int) -> dict[str, float]:
    """Return the CPU time of each kind of a sealer's work in one interval, in ns per parameter."""
    with _open_sealer(num_coordinates, batch_size) as sealer:
        sealer.close(sealer.receive_batch(1))  # Later batches start from a remainder.
        sealer.cpu_s.clear()
        batch = sealer.receive_batch()
        closed = sealer.close(batch)
        for _ in range(NUM_SEALERS):
            sealer.merge(closed, 1)
        cpu_s = dict(sealer.cpu_s)

        # The fixed part of closing lets the planner predict other batches.
        sealer.close(sealer.receive_batch(1), "closing_one")
        cpu_s["closing_one"] = sealer.cpu_s["closing_one"]

        pools_per_seal = _count_pools_per_seal(num_coordinates, len(closed.delta))
        sealer.merge(closed, pools_per_seal - NUM_SEALERS)
        sealer.seal()
        cpu_s["sealing"] = sealer.cpu_s["sealing"] * NUM_SEALERS / pools_per_seal
    return {work: 1e9 * seconds / num_coordinates for work, seconds in cpu_s.items()}


def measure_sealer(report: Report) -> None:
    """Report the share of a T4 sealer's time that pooling takes, and its main memory."""
    plan = _plan()
    batch_size = _count_batch_updates(plan)
    report.record("sealer.batch", batch_size, "updates", note=SWARM)
    with _watch_memory() as samples:
        costs_ns = _measure_interval(SEALER_COORDINATES, batch_size)
    host_ns = sum(costs_ns.values()) - costs_ns["closing_one"]
    note = f"at {SEALER_COORDINATES:,} parameters"
    report.record("sealer.private_memory", max(samples) / 1e9, "GB", note=f"the peak without torch, {note}")
    for work, cost_ns in costs_ns.items():
        report.record(f"sealer.{work}", cost_ns, "CPU ns per parameter and interval", note=note)

    host_s = host_ns * 1e-9 * NUM_PARAMETERS
    device_s = estimate_device_s(PRESET, plan.inputs[0].value, batch_size)
    report.record("sealer.host_time", host_s, "s", note=f"per interval of {INTERVAL_S:.0f} s; scaled from the above")
    note = f"estimated: a gradient and two losses on a T4, and copies at an assumed {COPY_BYTES_PER_S / 1e9:g} GB/s"
    report.record("sealer.device_time", device_s, "s", note=note)
    share = (host_s + device_s) / INTERVAL_S
    note = f"{SWARM}; one core and the GPU in turn; without the network's encryption and waits for the disk"
    report.at_most("sealer.time_share", 100 * share, "%", target=50, note=note)
    note = "the same, plus the most that the validation curve may take, although another core can do that"
    report.record("sealer.time_share_with_curve", 100 * (share + 1 / (1 + REST_RATIO)), "%", note=note)

    assert plan.sealers is not None
    mapped_bytes = DELTAS_PER_PASS * plan.size.update_bytes + plan.sealers.pool_bytes
    memory_bytes = max(samples) + mapped_bytes + PROCESS_BYTES + GPU_LIBRARY_BYTES
    note = (
        f"the measured peak, {mapped_bytes / 1e9:.2f} GB of open deltas, torch, "
        f"and an assumed {GPU_LIBRARY_BYTES / 1e9:g} GB for CUDA"
    )
    report.at_most("sealer.memory", memory_bytes / 1e9, "GB", target=12, note=note)
