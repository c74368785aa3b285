"""What a process does while its node is at the monthly limit of traffic: it *rests*.

The node is closed meanwhile, so it has no connections, no trainer and no model. The process only holds the folder's
lock and keeps `status.json` current, so that other commands see a running node.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sys
import time
from collections.abc import Callable

from msgspec.structs import replace

from spikemesh.errors import StoreError
from spikemesh.notices import Code, Notice
from spikemesh.run.costs import traffic
from spikemesh.run.costs.traffic import TrafficMeter
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.clock import SystemClock
from spikemesh.swarm.events import EventBus
from spikemesh.utils.files.lock import folder_lock


class RestEnded(Exception):
    """The node may open again, because a new month has begun or its owner has raised the limit."""


async def rest(
    folder: RunFolder, meter: TrafficMeter, events: EventBus, deadline_s: float | None, save_config: Callable[[], None]
) -> None:
    """Wait until the node may open again, and raise `RestEnded`. Return if its time limit comes first.

    Args:
        deadline_s: The value of `Clock.boottime_s()` at which the process stops.
        save_config: Saves the options of this start, so that the owner's later changes apply to them.
    """
    with folder_lock(folder.path, names_host=True), meter.open(events):
        save_config()
        _free_memory()
        events.emit(meter.describe_rest())
        try:
            while meter.is_at_limit:
                exit_in_s = None if deadline_s is None else deadline_s - SystemClock().boottime_s()
                if exit_in_s is not None and exit_in_s <= 0:
                    events.emit(Notice.warning(Code.TIME_LIMIT_REACHED, "reached the time limit; stopping"))
                    return
                if not folder.has_genesis:
                    raise StoreError(f"the node's folder {folder.path} was moved or deleted while the node was resting")
                _write_status(folder, meter, meter.describe_rest(), exit_in_s)
                await asyncio.sleep(traffic.POLL_S)
                meter.update()
        finally:
            _write_status(folder, meter, None, None)
            if meter.is_at_limit:
                events.emit(Notice.info(Code.NODE_STOPPED, "stopped while resting"))
    events.emit(Notice.info(Code.REST_ENDED, "this node is within its monthly limit of traffic again, and continues"))
    raise RestEnded


def _free_memory() -> None:
    gc.collect()  # A trainer and its learner refer to each other.
    if (torch := sys.modules.get("torch")) is not None:
        with contextlib.suppress(RuntimeError):  # The GPU may have failed.
            torch.cuda.empty_cache()
            torch.xpu.empty_cache()


def _write_status(folder: RunFolder, meter: TrafficMeter, hold: Notice | None, exit_in_s: float | None) -> None:
    """Save the node's last statistics again, without its training and its connections."""
    with contextlib.suppress(StoreError):  # A full disk must not end the rest.
        stats = folder.read_statistics()
        if stats is None:  # The limit has interrupted the first download.
            return
        stats = replace(
            stats,
            time_s=time.time(),
            hold=hold,
            exit_in_s=exit_in_s,
            month_bytes=meter.month_bytes,
            monthly_limit_bytes=meter.limit_bytes,
            worker=None,
            num_peers=0,
            num_relayed=0,
            peers=(),
            sealing=replace(stats.sealing, contacts=()),
        )
        folder.write_statistics(stats)
