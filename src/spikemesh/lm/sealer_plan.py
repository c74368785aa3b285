"""Estimate what pooling asks of each sealer of a public run, and how many sealers the run needs.

A sealer downloads the updates of its share of the guests. Once per *interval*, it screens them on its device and adds
them up on its CPU. All sealers together publish pools at a fixed rate, so the interval grows with their number. More
sealers therefore do not make a batch smaller, but give each sealer more time for it.

A sealer is assumed to have the same device as a guest, and not to train.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import msgspec

from spikemesh.lm.presets import Preset
from spikemesh.lm.size import estimate_footprint
from spikemesh.lm.train.memory import PROCESS_BYTES, estimate_device_bytes, estimate_optimizer_bytes
from spikemesh.run.capacity import PROTOCOL_OVERHEAD, WEIGHT_BYTES, estimate_host_bytes
from spikemesh.swarm.crdt.records import MAX_POOL_ENTRIES
from spikemesh.swarm.pooling.limits import (
    CLOSING_SHARE,
    compute_default_round_s,
    compute_pool_fraction,
    estimate_delta_bytes,
)

CLOSE_S_PER_PARAMETER = 100e-9
CLOSE_S_PER_VALUE = 225e-9
"""Closing a batch takes some passes over the model, and time to validate, score and add each value in the batch."""
POOL_S_PER_PARAMETER = 22e-9
"""The time for merging and sealing one pool. The benchmark `public_run` measures all three."""

COPY_BYTES_PER_S = 2e9
"""The speed at which weights and gradients move between main memory and a GPU, one tile at a time."""
FORWARD_SHARE = 1 / 3
"""The time of a forward pass, relative to that of a training step."""

MAX_PLANNED_SEALERS = 32

SERVED_COPIES = 3
"""How often a sealer must upload each of its pools, so that the guests can relay it to each other."""


class SealerPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The costs of one sealer.

    Attributes:
        num_sealers: The number of sealers for which these figures hold.
        interval_s: The mean time between two pools of one sealer.
        batch_updates: The mean number of guests' updates in a pool.
        pool_fraction: The fraction of the parameters that a pool changes.
        loads: The used share of each of a sealer's limits. If one exceeds 1, some of the guests' work is late or lost.
        time_share: The share of its time that a sealer spends on pooling.
        upload_bytes_per_s: The least that it must upload.
        max_upload_bytes_per_s: The most that it uploads. It serves guests whenever its connection has room.
        device_bytes: Its memory on a GPU, for one sequence at a time in half precision.
        host_bytes: Its main memory, without the GPU's libraries.
        scratch_bytes: The disk space that it needs besides that of any node which does not train.
    """

    num_sealers: int
    interval_s: float
    batch_updates: float
    pool_fraction: float
    pool_bytes: int
    loads: dict[str, float]
    time_share: float
    download_bytes_per_s: float
    upload_bytes_per_s: float
    max_upload_bytes_per_s: float
    device_bytes: int
    host_bytes: int
    scratch_bytes: int

    @property
    def keeps_up(self) -> bool:
        return max(self.loads.values()) <= 1


def count_needed_sealers(preset: Preset, *, num_guests: int, tokens_per_s: float, mbit: float) -> int | None:
    """Return the fewest sealers that keep up with the guests, or None if not even `MAX_PLANNED_SEALERS` do."""
    for num_sealers in range(1, MAX_PLANNED_SEALERS + 1):
        if plan_sealer(preset, num_sealers, num_guests=num_guests, tokens_per_s=tokens_per_s, mbit=mbit).keeps_up:
            return num_sealers
    return None


def plan_sealer(preset: Preset, num_sealers: int, *, num_guests: int, tokens_per_s: float, mbit: float) -> SealerPlan:
    """Estimate the costs of one of `num_sealers`.

    Args:
        tokens_per_s: The training speed of a guest.
        mbit: The speed of a sealer's connection, in each direction.
    """
    footprint = estimate_footprint(preset)
    num_parameters = footprint.num_parameters
    topk_fraction = footprint.topk_fraction
    round_s = preset.train.round_tokens / tokens_per_s
    own_guests = num_guests / num_sealers

    def estimate_busy_s(interval_s: float) -> float:
        num_updates = own_guests * interval_s / round_s
        host_s = estimate_host_s(num_parameters, topk_fraction, num_updates, num_sealers)
        return host_s + estimate_device_s(preset, tokens_per_s, num_updates)

    # A sealer publishes nothing for an empty batch, and a smaller pool for a small batch.
    interval_s = max(compute_default_round_s(num_parameters, num_sealers), round_s / own_guests)
    interval_s = _stretch_interval(interval_s, round_s, estimate_busy_s)
    updates_per_guest = interval_s / round_s
    batch_updates = own_guests * updates_per_guest
    pool_fraction = compute_pool_fraction(num_sealers)
    pool_bytes = estimate_delta_bytes(num_parameters, pool_fraction)

    busy_s = estimate_busy_s(interval_s)
    download_bytes = (1 + PROTOCOL_OVERHEAD) * (batch_updates * footprint.update_bytes + (num_sealers - 1) * pool_bytes)
    num_receivers = num_guests + num_sealers - 1
    upload_bytes = (1 + PROTOCOL_OVERHEAD) * min(SERVED_COPIES, num_receivers) * pool_bytes
    link_bytes = mbit * 1e6 / 8 * interval_s
    max_upload_bytes = min(link_bytes, (1 + PROTOCOL_OVERHEAD) * num_receivers * pool_bytes)
    batch_load = own_guests / MAX_POOL_ENTRIES

    training_bytes = estimate_device_bytes(preset.model, preset.train, on_cpu=False, half=True, checkpointing=True)
    open_delta_bytes = pool_bytes
    return SealerPlan(
        num_sealers=num_sealers,
        interval_s=interval_s,
        batch_updates=batch_updates,
        pool_fraction=pool_fraction,
        pool_bytes=pool_bytes,
        loads={
            "time": busy_s / (CLOSING_SHARE * interval_s),
            "download": download_bytes / link_bytes,
            "upload": upload_bytes / link_bytes,
            "batch": batch_load,
        },
        time_share=busy_s / interval_s,
        download_bytes_per_s=download_bytes / interval_s,
        upload_bytes_per_s=upload_bytes / interval_s,
        max_upload_bytes_per_s=max(upload_bytes, max_upload_bytes) / interval_s,
        device_bytes=training_bytes - estimate_optimizer_bytes(preset.model, preset.train),
        host_bytes=PROCESS_BYTES + estimate_host_bytes(num_parameters) + open_delta_bytes,
        scratch_bytes=footprint.estimate_pooling_bytes(math.ceil(batch_updates), num_sealers),
    )


def _stretch_interval(interval_s: float, round_s: float, estimate_busy_s: Callable[[float], float]) -> float:
    """Lengthen the interval as a busy sealer does, but only as far as the guests' work should have to wait.

    That is one round. It is more if even an empty batch takes long, because further sealers cannot shorten that.
    """
    longest_s = max(round_s, 2 * estimate_busy_s(0) / CLOSING_SHARE)
    while interval_s < longest_s and estimate_busy_s(interval_s) > CLOSING_SHARE * interval_s:
        interval_s = min(1.05 * interval_s, longest_s)
    return interval_s


def estimate_host_s(num_parameters: int, topk_fraction: float, batch_updates: float, num_sealers: int) -> float:
    """Estimate a sealer's CPU time in one interval, in which it closes a batch and merges a pool of each sealer."""
    closing_s = CLOSE_S_PER_PARAMETER + CLOSE_S_PER_VALUE * batch_updates * topk_fraction
    return num_parameters * (closing_s + num_sealers * POOL_S_PER_PARAMETER)


def estimate_device_s(preset: Preset, tokens_per_s: float, batch_updates: float) -> float:
    """Estimate a GPU's time for one batch: a gradient, the losses before and after the pool, and the copies."""
    num_tokens = preset.train.count_screening_sequences(on_cpu=False) * preset.train.seq_len
    computing_s = (1 + 2 * FORWARD_SHARE) * num_tokens / tokens_per_s
    num_weight_copies = 3
    # The gradient is read once to check that it is finite, and once for each group of updates.
    num_gradient_copies = 2
    copied_bytes = (num_weight_copies + num_gradient_copies) * WEIGHT_BYTES * preset.model.layout.num_parameters
    return computing_s + copied_bytes / COPY_BYTES_PER_S
