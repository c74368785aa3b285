"""Estimate the disk space of a node, and refuse a run that this machine cannot hold.

A node's folder holds the initial weights, the accumulator, recent updates, and a volunteer's saved training state. See
docs/design/store.md. The coefficients are compared with real processes by `python -m benchmarks ten_billion`. This
module does not need torch.
"""

from __future__ import annotations

import logging
import math
import shutil
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np

from spikemesh.diloco.outer import OuterConfig
from spikemesh.errors import InsufficientMemory, StoreFull
from spikemesh.lm.model import Graph
from spikemesh.lm.presets import Preset
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.train.memory import estimate_cpu_volunteer_bytes, estimate_host_bytes, estimate_moment_bytes
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, encode_delta, max_delta_bytes
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.node.ledger import MIN_BUDGET_DELTAS
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system import available_memory_bytes
from spikemesh.utils.units import format_bytes

WEIGHT_BYTES = 4
BITMAP_BYTES, VALUE_BYTES = 1 / 8, 5
"""A snapshot has one bit for each parameter, and a value for each parameter that an update has changed."""
SEALED_COPIES = 2
"""The accumulators of the old and the new manifest are both on disk while a node switches between them."""
FOLLOWER_LIVE_COPIES, VOLUNTEER_LIVE_COPIES = 2, 3
"""The live accumulator before and after a merge. A volunteer also keeps the one that its weights are based on."""
STATE_COPIES = 2
"""A volunteer deletes its old training state only after it has saved the new one."""
DOWNLOAD_COPIES = 3
"""While the initial weights are downloaded, the disk holds their parts, the assembled file and the stored blob."""

DATA_FOLDERS = "blobs", "pieces", "optimizer"
"""The parts of a node's folder that grow with the model."""
SAMPLE_CHUNKS = 16
"""The number of chunks (fixed-size slices of an update) that are encoded to estimate an update's size."""
LARGE_SWARM = 100
"""A node warns if its disk would fill up in a run with this many volunteers."""

logger = logging.getLogger("spikemesh")


@dataclass(frozen=True)
class Footprint:
    """The sizes of what one node stores and sends.

    Attributes:
        num_parameters: The model's trainable parameters.
        topk_fraction: The fraction of them that one update changes.
        state_bytes: The size of one saved training state, or None for a node that does not train.
    """

    num_parameters: int
    topk_fraction: float
    state_bytes: int | None = None

    @classmethod
    def from_preset(cls, preset: Preset) -> Footprint:
        """Describe a volunteer that uses the built-in trainer."""
        graph = preset.model.graph
        return cls(graph.num_parameters, preset.outer.topk_fraction, estimate_state_bytes(graph, preset.train))

    @property
    def initial_bytes(self) -> int:
        """The size of the initial weights."""
        return WEIGHT_BYTES * self.num_parameters

    @property
    def update_bytes(self) -> int:
        """The size of an update that changes random parameters, from encoding a few of its chunks."""
        size = min(self.num_parameters, SAMPLE_CHUNKS * CHUNK_COORDINATES)
        return round(_measure_update_bytes(size, self.topk_fraction) * self.num_parameters / size)

    def get_budget_bytes(self, keep_gb: float) -> int:
        """Return the total size of the updates that a node with the option `--keep-gb` stores."""
        return max(round(keep_gb * 1e9), MIN_BUDGET_DELTAS * max_delta_bytes(self.num_parameters))

    def estimate_snapshot_bytes(self, num_updates: float = math.inf) -> int:
        """Estimate the size of a snapshot, assuming that each update changes a random set of parameters."""
        changed_fraction = 1 - math.pow(1 - self.topk_fraction, num_updates)
        return round(self.num_parameters * (BITMAP_BYTES + VALUE_BYTES * changed_fraction))

    def estimate_folder_bytes(self, num_updates: float = math.inf, *, keep_gb: float | None = None) -> int:
        """Estimate the peak size of the node's folder. Without `keep_gb`, the stored updates are not counted."""
        num_copies = SEALED_COPIES + (FOLLOWER_LIVE_COPIES if self.state_bytes is None else VOLUNTEER_LIVE_COPIES)
        num_bytes = self.initial_bytes + num_copies * self.estimate_snapshot_bytes(num_updates)
        num_bytes += STATE_COPIES * (self.state_bytes or 0)
        if keep_gb is not None:
            num_bytes += round(min(self.get_budget_bytes(keep_gb), num_updates * self.update_bytes))
        return max(num_bytes, DOWNLOAD_COPIES * self.initial_bytes)


@cache
def _measure_update_bytes(size: int, topk_fraction: float) -> int:
    indices = np.sort(np.random.default_rng(0).permutation(size)[: math.ceil(topk_fraction * size)])
    delta = QuantizedDelta.from_values(np.ones(len(indices), np.float32), indices, size, TOP_K, fixed_point_exponent=0)
    return len(encode_delta(delta))


def estimate_state_bytes(graph: Graph, config: TrainConfig) -> int:
    """Estimate the size of the built-in trainer's saved state: the unpublished changes and Adam's moments."""
    return WEIGHT_BYTES * graph.num_parameters + estimate_moment_bytes(graph, config.moment_bits)


def check_initial_weights_fit(folder: Path, preset: Preset) -> None:
    """Raise `StoreFull` if the initial weights do not fit on the disk of `folder`."""
    needed_bytes = Footprint.from_preset(preset).initial_bytes
    usable_bytes = _get_usable_bytes(folder)
    if needed_bytes > usable_bytes:
        raise StoreFull(_describe_shortage("the initial weights need", needed_bytes, folder, usable_bytes))


def check_new_run(folder: Path, preset: Preset, *, keep_gb: float) -> None:
    """Check that `folder` can hold the initial weights. Log a warning if this machine could not also train them.

    Raises:
        StoreFull: The initial weights do not fit on the disk.
    """
    check_initial_weights_fit(folder, preset)
    footprint = Footprint.from_preset(preset)
    try:
        _check_disk(folder, footprint, num_rounds=preset.train.num_rounds, keep_gb=keep_gb)
    except StoreFull as error:
        logger.warning("warning: %s", error)
    needed_bytes = estimate_cpu_volunteer_bytes(preset.model.graph, preset.train)
    if needed_bytes > (available_bytes := available_memory_bytes()):
        logger.warning(
            "warning: training this model on a CPU needs about %s of memory, but only %s is available. Start the node "
            "with a GPU, or with --no-train.",
            format_bytes(needed_bytes),
            format_bytes(available_bytes),
        )


def check_join(folder: Path, genesis: Genesis, *, state_bytes: int | None, keep_gb: float) -> None:
    """Check that this machine can hold a node of a run. `train.plan_training` checks the memory of a volunteer.

    Args:
        state_bytes: The size of one saved training state, or None if the node does not train.
        keep_gb: The node's disk budget for updates.

    Raises:
        StoreFull: The disk is too small.
        InsufficientMemory: The memory is too small even for a node that does not train.
    """
    footprint = Footprint(genesis.num_coordinates, OuterConfig.from_dict(genesis.outer).topk_fraction, state_bytes)
    # An attached run has no fixed number of rounds, so the default is assumed.
    train_config = TrainConfig() if genesis.is_attached else TrainConfig.from_dict(genesis.train)
    _check_disk(folder, footprint, num_rounds=train_config.num_rounds, keep_gb=keep_gb)
    needed_bytes, available_bytes = estimate_host_bytes(genesis.num_coordinates), available_memory_bytes()
    if state_bytes is None and needed_bytes > available_bytes:
        raise InsufficientMemory(
            f"in this run, a node that does not train needs about {format_bytes(needed_bytes)} of memory, but only "
            f"{format_bytes(available_bytes)} is available. Close other programs."
        )


def _check_disk(folder: Path, footprint: Footprint, *, num_rounds: int, keep_gb: float) -> None:
    """Raise `StoreFull` if even a run of one volunteer would fill the disk, and warn if a large swarm would."""
    least_bytes, most_bytes = (
        footprint.estimate_folder_bytes(num_volunteers * num_rounds, keep_gb=keep_gb)
        for num_volunteers in (1, LARGE_SWARM)
    )
    if most_bytes <= (usable_bytes := _get_usable_bytes(folder)):
        return
    node = "a node that does not train" if footprint.state_bytes is None else "a volunteer"
    if least_bytes > usable_bytes:
        advice = " A node with --no-train needs less." if footprint.state_bytes else ""
        raise StoreFull(_describe_shortage(f"in this run, {node} needs", least_bytes, folder, usable_bytes) + advice)
    subject = f"if this run has {LARGE_SWARM} volunteers, {node} needs"
    logger.warning("warning: %s", _describe_shortage(subject, most_bytes, folder, usable_bytes))


def _describe_shortage(subject: str, needed_bytes: int, folder: Path, usable_bytes: int) -> str:
    return (
        f"{subject} about {format_bytes(needed_bytes)} of disk space, but {folder} can grow to only "
        f"{format_bytes(usable_bytes)}. Free up space, or use a folder on another disk."
    )


def _get_usable_bytes(folder: Path) -> int:
    """Return the free space on the disk of `folder`, which need not exist, plus the size of a node's data in it."""
    with os_errors("reading", folder):
        existing = next(path for path in (folder, *folder.absolute().parents) if path.is_dir())
        paths = (path for name in DATA_FOLDERS for path in (folder / name).rglob("*"))
        return shutil.disk_usage(existing).free + sum(path.lstat().st_size for path in paths)
