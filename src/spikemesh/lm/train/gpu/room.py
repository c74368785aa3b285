"""Measure, cap and release this process's memory on a GPU."""

from __future__ import annotations

import contextlib
import gc
import threading

import torch

from spikemesh.run.gpu_claims import list_claims
from spikemesh.utils.system.activity import GpuMeter

ASSUMED_USED_BYTES = 1_000_000_000
"""What the desktop and the driver are taken to use of a card that does not tell."""

PRODUCTS_LOCK = threading.Lock()
"""Held by a thread other than the trainer's while it computes, so that `release_memory` leaves its workspace alone."""


def get_uuid(device: str) -> str:
    """Return the name by which all processes know this card."""
    return str(torch.get_device_module(device).get_device_properties().uuid)


def get_total_bytes(device: str) -> int:
    return int(torch.get_device_module(device).get_device_properties().total_memory)


def measure_room(device: str) -> int:
    """Return the memory that torch could hold in this process now, including what it holds already.

    The claims of other processes count as taken, because an aggregator allocates its memory only once it has work.
    """
    total_bytes = get_total_bytes(device)
    reserved_bytes = torch.accelerator.memory_reserved()
    try:
        free_bytes, _ = torch.accelerator.get_memory_info()
    except RuntimeError:
        if device != "xpu":  # Only some of Intel's drivers cannot tell.
            raise
        free_bytes = total_bytes - reserved_bytes - ASSUMED_USED_BYTES
    # On Windows, torch's figure ignores other programs, because the system could move them to main memory.
    driver_free_bytes = GpuMeter(get_uuid(device)).measure_free_bytes()
    room_bytes = reserved_bytes + min(free_bytes, total_bytes if driver_free_bytes is None else driver_free_bytes)

    for claim in list_claims(get_uuid(device)):
        if not claim.is_own:
            room_bytes -= max(0, claim.num_bytes - claim.held_bytes)
    return max(0, room_bytes)


def cap_memory(device: str, num_bytes: float) -> None:
    """Make an allocation fail if torch would hold more. Windows would otherwise spill into main memory."""
    fraction = min(1.0, num_bytes / get_total_bytes(device))
    torch.get_device_module(device).set_per_process_memory_fraction(fraction)


def empty_cache() -> None:
    """Return the memory of freed tensors to the driver."""
    gc.collect()  # Tensors in a reference cycle are not free yet.
    torch.accelerator.empty_cache()


def release_memory(device: str) -> None:
    """Do what `empty_cache` does, and also free the workspaces of matrix products, which take up to 64 MB."""
    if device == "cuda" and PRODUCTS_LOCK.acquire(blocking=False):
        free_workspaces()
        PRODUCTS_LOCK.release()
    empty_cache()


def free_workspaces() -> None:
    """Free the workspaces of all threads' matrix products on CUDA. The caller must hold `PRODUCTS_LOCK`."""
    with contextlib.suppress(AttributeError):  # torch has no public function for this.
        torch._C._cuda_clearCublasWorkspaces()
