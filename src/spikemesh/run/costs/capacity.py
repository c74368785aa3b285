"""Estimate the disk space and the memory of a node of any run, and refuse a run that this machine cannot hold.

A node's folder holds the initial weights, recent updates, a worker's saved training state, and several copies of the
accumulator. The sealed accumulator is stored as a snapshot, and the *live* one also includes the tail. Here, a
*follower* is any node that does not train. At its peak, the folder has

    initial weights + (sealed + live copies) * snapshot + merged weights + 2 * training state + updates in the budget

The history comes on top. It is the only part that grows without end (see `swarm/crdt/aggregates.py`).

`check_new_run` and `check_join` compare that with the free space before a node starts. What training itself needs
depends on the model, so the caller passes those sizes. The coefficients are compared with real processes by
the benchmarks `billion` and `readme_example`.
"""

from __future__ import annotations

import math
import shutil
import sys
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from spikemesh.errors import InsufficientMemory, InvalidData, StoreFull
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.restore.file import compute_max_sum_bytes
from spikemesh.run.restore.points import FOLDER_NAME, Budget
from spikemesh.swarm.codec import max_delta_bytes
from spikemesh.swarm.crdt import UNCHANGED, Genesis, Settings
from spikemesh.swarm.crdt.aggregates import compute_aggregate_fraction, estimate_delta_bytes
from spikemesh.swarm.ledger.chunks import MAX_AGGREGATOR_BYTES, MAX_RESIDENT_CHUNKS
from spikemesh.swarm.ledger.ledger import compute_min_budget_bytes
from spikemesh.swarm.roles.sealer import SEAL_RECORDS, compute_seal_bytes
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.files.scratch import MAX_COPY_BYTES
from spikemesh.utils.system.memory import available_memory_bytes
from spikemesh.utils.units import format_bytes

WEIGHT_BYTES = 4
BITMAP_BYTES = 1 / 8
VALUE_BYTES = 5
"""A snapshot has one bit for each parameter, and a value for each parameter that an update has changed."""
RECORD_BYTES = 330
"""The typical size of a signed update, without its delta."""
ENTRY_BYTES = 70
"""What a typical guest adds to the aggregate that lists it."""
SEALED_COPIES = 2
"""The accumulators of the old and the new manifest are both on disk while a node switches between them."""
LIVE_COPIES = 2
"""The live accumulator before and after a merge."""
STATE_COPIES = 2
"""A worker deletes its old training state only after it has saved the new one. A guest with fragments has one."""
DOWNLOAD_COPIES = 3
"""While the initial weights are downloaded, the disk holds their parts, the assembled file and the stored blob."""

FOLLOWER_PROCESS_BYTES = 80_000_000
"""The memory of a node that does not train, with no model."""
HOST_BYTES_PER_PARAMETER = 22
MAX_HOST_BYTES = 320_000_000
"""The memory for merging and publishing updates stops growing here, because the accumulator is then kept on disk.

The peak is that of a newcomer which catches up.
"""
MIRROR_COPIES = 2
"""A member with a GPU has two copies in main memory: the weights being published, and the changes that it lacks."""
ANSWER_PROCESS_BYTES = 600_000_000
"""The memory of a process that has imported torch and transformers, and computes the logits of one text."""

TYPICAL_AGGREGATORS = 3
"""A new node does not know how many aggregators a public run has. That sets the size of an aggregate."""

DATA_FOLDERS = "blobs", "pieces", "optimizer", FOLDER_NAME
"""The parts of a node's folder that grow with the model."""
MAX_COUNTED_FILES = 16_384
"""A node with this many files has evidently found room, and counting a million would delay each start by seconds."""
SHORT_RUN_UPDATES = 48
"""The number of updates that a node must have room for in a run without a budget."""
GROWTH_FACTOR = 100
"""A node warns if its disk would fill up in a run that gets this many times as long as planned."""


@dataclass(frozen=True)
class Footprint:
    """The sizes of what one node stores and sends.

    Attributes:
        num_parameters: The model's trainable parameters.
        topk_fraction: The fraction of them that one update changes, or in a public run one round of aggregates.
        state_bytes: The size of one saved training state, or None for a node that does not train.
        is_public: Whether the run is public.
        is_guest: Whether the node is a guest of such a run.
        num_fragments: The number of parts in which guests send the model.
    """

    num_parameters: int
    topk_fraction: float
    state_bytes: int | None = None
    is_public: bool = False
    is_guest: bool = False
    num_fragments: int = 1

    @property
    def initial_bytes(self) -> int:
        """The size of the initial weights."""
        return WEIGHT_BYTES * self.num_parameters

    @property
    def update_bytes(self) -> int:
        """The size of an update that changes random parameters."""
        return estimate_delta_bytes(self.num_parameters, self.topk_fraction)

    def as_aggregate(self, num_aggregators: int) -> Footprint:
        """Return the footprint in a public run, whose nodes store and send aggregates instead of updates."""
        return replace(self, topk_fraction=compute_aggregate_fraction(num_aggregators), is_public=True)

    def get_budget_bytes(self, keep_gb: float) -> int:
        """Return the total size of the updates that a node with the option `keep-gb` stores."""
        return max(round(keep_gb * 1e9), compute_min_budget_bytes(max_delta_bytes(self.num_parameters), self.is_public))

    def estimate_snapshot_bytes(self, num_updates: float = math.inf) -> int:
        """Estimate the size of a snapshot, assuming that each update changes a random set of parameters."""
        changed_fraction = 1 - math.pow(1 - self.topk_fraction, num_updates)
        return round(self.num_parameters * (BITMAP_BYTES + VALUE_BYTES * changed_fraction))

    def estimate_tail_bytes(self) -> int:
        """Estimate the largest size of the tail. A sealer seals when it reaches a limit in bytes or in updates."""
        seal_bytes = compute_seal_bytes(max_delta_bytes(self.num_parameters), self.is_public)
        return min(seal_bytes, SEAL_RECORDS * self.update_bytes)

    def estimate_restore_bytes(self, num_updates: float, restore_gb: float) -> int:
        """Estimate the size of all restore points of a node with the option `restore-gb`."""
        budget = Budget(round(restore_gb * 1e9), compute_max_sum_bytes(self.num_parameters), self.is_guest)
        records_bytes = min(RECORD_BYTES * num_updates, budget.max_records_bytes)
        return round(budget.max_points * (self.estimate_snapshot_bytes(num_updates) + records_bytes))

    def estimate_resident_sums_bytes(self, num_updates: float) -> int:
        """Estimate the part of `estimate_folder_bytes` that an aggregator saves, by keeping its sums in memory."""
        return min(MAX_AGGREGATOR_BYTES, LIVE_COPIES * self.estimate_snapshot_bytes(num_updates))

    def estimate_folder_bytes(self, num_updates: float = math.inf, *, keep_gb: float | None = None) -> int:
        """Estimate the peak size of the node's folder, without restore points. Updates count only with `keep_gb`."""
        snapshot_bytes = self.estimate_snapshot_bytes(num_updates)
        num_bytes = self.initial_bytes + (SEALED_COPIES + LIVE_COPIES) * snapshot_bytes
        if self.state_bytes is not None:
            num_states = 1 if self.is_guest else STATE_COPIES
            num_bytes += num_states * self.state_bytes
            if self.initial_bytes <= MAX_COPY_BYTES:
                # A worker keeps the merged weights in float32, and reads them from a snapshot that may be outdated.
                num_bytes += max(self.initial_bytes, snapshot_bytes)
        if keep_gb is not None:
            num_bytes += round(min(self.get_budget_bytes(keep_gb), num_updates * self.update_bytes))
        return max(num_bytes, DOWNLOAD_COPIES * self.initial_bytes)


def estimate_answer_bytes(num_coordinates: int) -> int:
    """Estimate the memory for answering a prompt. It has the merged weights in float32, and the model's own copy."""
    return ANSWER_PROCESS_BYTES + 2 * 4 * num_coordinates


def estimate_host_bytes(num_parameters: int, *, gpu_moment_bytes: int | None = None) -> int:
    """Estimate the main memory that a node needs in addition to its process and the tensors that it trains.

    Args:
        num_parameters: The model's trainable parameters.
        gpu_moment_bytes: For a member with a GPU, the size of its inner optimizer's state. Such a member keeps a mirror
            of the weights in main memory, and copies that state there to save it. So does a guest that sends
            the model as one fragment.
    """
    merging_bytes = min(HOST_BYTES_PER_PARAMETER * num_parameters, MAX_HOST_BYTES)
    if gpu_moment_bytes is None:
        return merging_bytes
    return merging_bytes + MIRROR_COPIES * WEIGHT_BYTES * num_parameters + gpu_moment_bytes


def estimate_aggregator_sum_bytes(num_parameters: int) -> int:
    """Estimate the most memory that an aggregator's sums take beyond `estimate_host_bytes`, which is during a seal."""
    num_compressed = max(0, LIVE_COPIES * num_parameters - MAX_RESIDENT_CHUNKS * CHUNK_COORDINATES)
    return min(MAX_AGGREGATOR_BYTES, round(num_compressed * (BITMAP_BYTES + VALUE_BYTES)))


def check_initial_weights_fit(folder: Path, num_parameters: int) -> None:
    """Raise `StoreFull` if the initial weights do not fit on the disk of `folder`."""
    needed_bytes = WEIGHT_BYTES * num_parameters
    usable_bytes = get_usable_bytes(folder)
    if needed_bytes > usable_bytes:
        raise StoreFull(describe_shortage("the initial weights need", needed_bytes, folder, usable_bytes))


def check_new_run(
    folder: Path, footprint: Footprint, *, num_updates: int, training_bytes: int, config: NodeConfig
) -> None:
    """Check that `folder` can hold the initial weights. Log a warning if this machine could not also train them.

    Args:
        num_updates: The number of updates that spend the run's budget.
        training_bytes: All the memory of a sealer that trains on a CPU.
        config: The node's options, which include its disk budgets.

    Raises:
        StoreFull: The initial weights do not fit on the disk.
    """
    check_initial_weights_fit(folder, footprint.num_parameters)
    try:
        _check_disk(folder, footprint, num_updates=num_updates, config=config)
    except StoreFull as error:
        needed_bytes = footprint.estimate_folder_bytes(num_updates, keep_gb=config.keep_gb)
        text = f"warning: {error.problem}"
        log_notice(Notice.warning(Code.DISK_TOO_SMALL, text, hint=error.hint, needed_bytes=needed_bytes))
    available_bytes = available_memory_bytes()
    if training_bytes > available_bytes:
        log_notice(
            Notice.warning(
                Code.MEMORY_TOO_SMALL,
                f"warning: training this model on a CPU needs about {format_bytes(training_bytes)} of memory, but only "
                f"{format_bytes(available_bytes)} is available",
                hint="Start the node on a machine with a GPU, or join without training (--no-train).",
                needed_bytes=training_bytes,
                available_bytes=available_bytes,
            )
        )


class UpdateSettings(msgspec.Struct, frozen=True):
    """The settings of `OuterConfig` that a node needs even if it does not train. They decide its traffic."""

    topk_fraction: Annotated[float, Meta(ge=1e-5, le=1)] = 0.25


def read_update_settings(genesis: Genesis) -> UpdateSettings:
    """Return the run's settings. Raise `InvalidData` if they are out of range."""
    try:
        return msgspec.convert(genesis.outer, UpdateSettings)
    except msgspec.ValidationError as error:
        raise InvalidData(f"the run's config is invalid: {error}") from error


def read_footprint(genesis: Genesis, state_bytes: int | None = None, *, is_guest: bool = False) -> Footprint:
    """Return the footprint of a node of this run. `state_bytes` is None if it does not train."""
    settings = read_update_settings(genesis)
    footprint = Footprint(
        genesis.num_coordinates,
        settings.topk_fraction,
        state_bytes,
        is_guest=is_guest,
        num_fragments=genesis.num_fragments,
    )
    return footprint.as_aggregate(TYPICAL_AGGREGATORS) if genesis.is_public else footprint


def check_join(
    folder: Path,
    genesis: Genesis,
    *,
    state_bytes: int | None,
    config: NodeConfig,
    changes: Settings = UNCHANGED,
    history_bytes: int = 0,
    is_guest: bool = False,
) -> None:
    """Check that this machine can hold a node of a run. Training and scoring check their own memory.

    Args:
        state_bytes: The size of one saved training state, or None if the node does not train.
        config: The node's options, which include its disk budgets.
        changes: The settings that replace the run's first ones.
        history_bytes: The size of the history that the node has yet to download.
        is_guest: Whether the node is a guest of a public run, which needs less.

    Raises:
        StoreFull: The disk is too small.
        InsufficientMemory: The memory is too small even for a node that does not train.
    """
    footprint = read_footprint(genesis, state_bytes, is_guest=is_guest)
    num_updates = SHORT_RUN_UPDATES
    settings = Settings.initial(genesis).apply(changes)
    if settings.budget_tokens is not None and settings.round_tokens is not None:
        num_updates = math.ceil(settings.budget_tokens / settings.round_tokens)
    _check_disk(folder, footprint, num_updates=num_updates, config=config, history_bytes=history_bytes)
    needed_bytes = estimate_host_bytes(genesis.num_coordinates)
    available_bytes = available_memory_bytes()
    if state_bytes is None and needed_bytes > available_bytes:
        raise InsufficientMemory(
            f"in this run, a node that does not train needs about {format_bytes(needed_bytes)} of memory, but only "
            f"{format_bytes(available_bytes)} is available. Close other programs."
        )


def _check_disk(
    folder: Path, footprint: Footprint, *, num_updates: int, config: NodeConfig, history_bytes: int = 0
) -> None:
    """Raise `StoreFull` if `num_updates` would fill the disk, and warn if a much longer run would.

    Only the warning counts restore points, because a node can run without them.
    """
    least_bytes = history_bytes + footprint.estimate_folder_bytes(num_updates, keep_gb=config.keep_gb)
    most_updates = GROWTH_FACTOR * num_updates
    most_bytes = history_bytes + footprint.estimate_folder_bytes(most_updates, keep_gb=config.keep_gb)
    most_bytes += footprint.estimate_restore_bytes(most_updates, config.restore_gb)
    if most_bytes <= (usable_bytes := get_usable_bytes(folder)):
        return
    node = "a node that does not train" if footprint.state_bytes is None else "a worker"
    if least_bytes > usable_bytes:
        problem = describe_shortage(f"in this run, {node} needs", least_bytes, folder, usable_bytes)
        if footprint.state_bytes:
            raise StoreFull(problem, hint="To need less, join without training (--no-train).")
        raise StoreFull(problem)
    subject = f"warning: if this run becomes much longer, {node} needs"
    text = describe_shortage(subject, most_bytes, folder, usable_bytes)
    log_notice(Notice.warning(Code.DISK_TOO_SMALL_FOR_SWARM, text, needed_bytes=most_bytes, usable_bytes=usable_bytes))


def describe_shortage(subject: str, needed_bytes: int, folder: Path, usable_bytes: int) -> str:
    """Say that `folder` is too small. `subject` ends in a verb, as in "a worker needs"."""
    return (
        f"{subject} about {format_bytes(needed_bytes)} of disk space, but {folder} can grow to only "
        f"{format_bytes(usable_bytes)}. Free up space, or use a folder on another disk."
    )


def get_usable_bytes(folder: Path) -> int:
    """Return the free space on the disk of `folder`, which need not exist, plus the size of a node's data in it."""
    with os_errors("reading", folder):
        existing = next(path for path in (folder, *folder.absolute().parents) if path.is_dir())
        paths = (path for name in DATA_FOLDERS for path in (folder / name).rglob("*"))
        sizes = [path.lstat().st_size for path in islice(paths, MAX_COUNTED_FILES)]
        if len(sizes) == MAX_COUNTED_FILES:
            return sys.maxsize
        return shutil.disk_usage(existing).free + sum(sizes)
