"""Describe the machine and the software versions that a result was measured on."""

from __future__ import annotations

import importlib.metadata
import os
import platform

import msgspec

from spikemesh.utils.system import read_proc


class Hardware(msgspec.Struct, frozen=True, kw_only=True):
    """A machine's CPU model, core count and total memory, with its Python and torch versions."""

    cpu: str
    cores: int
    memory_bytes: int
    python: str
    torch: str


def detect_hardware() -> Hardware:
    """Return a description of this machine."""
    return Hardware(
        cpu=_read_cpu_name(),
        cores=os.cpu_count() or 1,
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        python=platform.python_version(),
        torch=importlib.metadata.version("torch"),
    )


def get_device_name(device: str) -> str:
    """Return the model name of the torch device "cpu", "cuda" or "mps"."""
    if device == "cuda":
        import torch

        return torch.cuda.get_device_name()
    return "Apple GPU" if device == "mps" else _read_cpu_name()


def _read_cpu_name() -> str:
    lines = read_proc("cpuinfo").splitlines()
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.processor() or platform.machine())
