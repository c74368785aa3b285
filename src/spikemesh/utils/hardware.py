"""Describe the machine and the software versions that a result was measured on."""

from __future__ import annotations

import importlib.metadata
import os
import platform
from importlib.util import find_spec

import msgspec

from spikemesh.utils.system.memory import total_memory_bytes
from spikemesh.utils.system.process import read_cpu_name

TRITON_VARIABLE = "SPIKEMESH_TRITON"
"""Set this variable to 0 if a kernel, ours or a compiled one, passes its trial, but crashes during training."""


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
        cpu=read_cpu_name(),
        cores=os.cpu_count() or 1,
        memory_bytes=total_memory_bytes(),
        python=platform.python_version(),
        torch=importlib.metadata.version("torch"),
    )


def get_device_name(device: str) -> str:
    """Return the model name of the torch device "cpu", "cuda", "xpu" or "mps"."""
    if device in ("cuda", "xpu"):
        import torch

        return str(torch.get_device_module(device).get_device_name())
    return "Apple GPU" if device == "mps" else read_cpu_name()


def explain_missing_triton() -> str | None:
    """Return why no kernel may even be tried, or None."""
    if os.environ.get(TRITON_VARIABLE) == "0":
        return f"{TRITON_VARIABLE} is 0"
    return None if find_spec("triton") else "Triton is not installed"
