"""Run `spikemesh`, and keep the process's peak memory in a file.

    python -m testbed.volunteers.metered_node FILE CAP_BYTES join ...

With a cap above 0, torch sees a card of that size, and fails to allocate more.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from dataclasses import asdict
from pathlib import Path

import msgspec
import psutil
import torch

from spikemesh.run.costs import capacity
from spikemesh.ui.cli import main
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.system import supervisor
from spikemesh.utils.system.process import uptime_s

PERIOD_S = 0.5


class Peaks(msgspec.Struct):
    """The most memory that torch has reserved on the card, and the most main memory without mapped files.

    Attributes:
        current_card_bytes: What torch has reserved now.
    """

    card_bytes: int = 0
    host_bytes: int = 0
    current_card_bytes: int = 0


def cap_card(cap_bytes: int) -> None:
    get_memory_info = torch.accelerator.get_memory_info
    set_fraction = torch.cuda.set_per_process_memory_fraction
    max_fraction = min(1.0, cap_bytes / torch.cuda.get_device_properties().total_memory)

    def get_capped_info(*_: object) -> tuple[int, int]:
        free_bytes, _total_bytes = get_memory_info()
        return min(free_bytes, max(0, cap_bytes - torch.cuda.memory_reserved())), cap_bytes

    torch.accelerator.get_memory_info = get_capped_info
    torch.cuda.mem_get_info = get_capped_info
    torch.cuda.set_per_process_memory_fraction = lambda fraction, *_: set_fraction(min(fraction, max_fraction))
    set_fraction(max_fraction)


def record_peaks(path: Path) -> None:
    peaks = Peaks()
    while True:
        memory = psutil.Process().memory_info()
        peaks.host_bytes = max(peaks.host_bytes, memory.rss - memory.shared)
        peaks.card_bytes = max(peaks.card_bytes, torch.cuda.max_memory_reserved())
        peaks.current_card_bytes = torch.cuda.memory_reserved()
        write_file_atomic(path, msgspec.json.encode(peaks), fsync=False)
        time.sleep(PERIOD_S)


if __name__ == "__main__":
    peaks_path = Path(sys.argv.pop(1))
    cap = int(sys.argv.pop(1))
    if cap and torch.cuda.is_available():
        cap_card(cap)
    threading.Thread(target=record_peaks, args=[peaks_path], daemon=True).start()
    # The node would otherwise become the supervisor of a new process, which has neither the cap nor the meter.
    os.environ[supervisor.VARIABLE] = json.dumps(asdict(supervisor.Supervision(pid=os.getppid(), start_s=uptime_s())))
    # A node wants the disk space for its whole budget, but this one lives for a round or two.
    capacity.get_usable_bytes = lambda folder: sys.maxsize
    main()
