"""Estimate the disk space that an aggregator needs besides that of any node, and warn if it is not there."""

from __future__ import annotations

from pathlib import Path

from spikemesh.notices import Code, Notice
from spikemesh.public.signs import Selection
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.capacity import (
    TYPICAL_AGGREGATORS,
    Footprint,
    describe_shortage,
    get_usable_bytes,
    read_footprint,
)
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.crdt.records import MAX_AGGREGATE_ENTRIES

SCRATCH_BYTES_PER_PARAMETER = 8 * 4
"""Up to eight float32 vectors are on disk: the gradient, the remainder, and two for each of three trials."""

NUM_STORED_COHORTS = 2
"""While an aggregator closes one cohort, it collects the next."""


def estimate_scratch_bytes(
    footprint: Footprint, cohort_updates: int = MAX_AGGREGATE_ENTRIES, num_aggregators: int = TYPICAL_AGGREGATORS
) -> int:
    """Estimate the peak size of an aggregator's temporary files, if each cohort has this many updates."""
    vectors_bytes = SCRATCH_BYTES_PER_PARAMETER * footprint.num_parameters
    update_bytes = Selection().count_bytes(footprint.num_parameters)
    cohorts_bytes = NUM_STORED_COHORTS * cohort_updates * update_bytes
    return vectors_bytes + cohorts_bytes + footprint.as_aggregate(num_aggregators).update_bytes


def check_disk(folder: Path, genesis: Genesis, *, config: NodeConfig) -> Notice | None:
    """Return a warning if the disk of the aggregator in `folder` could not hold full cohorts."""
    footprint = read_footprint(genesis)
    needed_bytes = footprint.estimate_folder_bytes(keep_gb=config.keep_gb) + estimate_scratch_bytes(footprint)
    usable_bytes = get_usable_bytes(folder)
    if needed_bytes <= usable_bytes:
        return None
    text = describe_shortage("warning: with many guests, this aggregator needs", needed_bytes, folder, usable_bytes)
    return Notice.warning(Code.DISK_TOO_SMALL_FOR_SWARM, text, needed_bytes=needed_bytes, usable_bytes=usable_bytes)
