"""Check free disk space and memory before an operation that would otherwise fail late or be killed."""

from __future__ import annotations

import shutil
from pathlib import Path

from spikemesh.errors import SpikemeshError, StoreFull
from spikemesh.utils.system.memory import available_memory_bytes
from spikemesh.utils.units import format_bytes

MARGIN_BYTES = 16 << 20
"""The disk space that must remain free after writing. A smaller output needs only its own size as a margin."""


def check_space(folder: Path, needed_bytes: int) -> None:
    """Raise `StoreFull` unless the disk that holds `folder` has `needed_bytes` free, plus a safety margin."""
    free = shutil.disk_usage(folder).free
    margin = min(MARGIN_BYTES, needed_bytes)
    if free < needed_bytes + margin:
        raise StoreFull(
            f"The output needs {format_bytes(needed_bytes)} plus a margin of {format_bytes(margin)}, but the disk of "
            f"{folder} has only {format_bytes(free)} free. Free up space, or write to another disk."
        )


def require_memory(needed_bytes: int, what: str) -> None:
    """Raise `SpikemeshError` unless `needed_bytes` of memory are available. `what` names what they are for."""
    # The available memory is only an estimate, so a small request is never refused.
    if needed_bytes > MARGIN_BYTES and needed_bytes > (available := available_memory_bytes()):
        raise SpikemeshError(
            f"{what} would take {format_bytes(needed_bytes)} of memory, but only {format_bytes(available)} is "
            "available. Close other programs, or use a larger machine."
        )
