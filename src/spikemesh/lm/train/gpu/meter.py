"""Find the best way to measure what other programs do on the GPU that torch uses."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import torch

from spikemesh.lm.train.gpu.room import get_uuid
from spikemesh.run.gpu_claims import list_claims
from spikemesh.utils.system.activity import GpuMeter


def make_meter(device: str) -> GpuMeter:
    """Return a meter that does not count spikemesh's own nodes. Two guests would otherwise take turns yielding."""
    uuid = get_uuid(device)

    def list_nodes() -> list[int]:
        return [claim.pid for claim in list_claims(uuid)]

    if device == "xpu":
        return GpuMeter(uuid, list_nodes, _read_intel_percent)
    if torch.version.hip:
        card: Any = torch.cuda.get_device_properties()
        address = f"{card.pci_domain_id:04x}:{card.pci_bus_id:02x}:{card.pci_device_id:02x}.0"
        return GpuMeter(uuid, list_nodes, partial(_read_amd_percent, address))
    return GpuMeter(uuid, list_nodes)


def _read_intel_percent() -> float | None:
    try:
        return torch.xpu.utilization()
    except (AttributeError, RuntimeError, ImportError):
        # It needs a later torch than 2.10, an optional package, and on some systems an administrator.
        return None


def _read_amd_percent(pci_address: str) -> float | None:
    try:
        return float(Path("/sys/bus/pci/devices", pci_address, "gpu_busy_percent").read_text())
    except (OSError, ValueError):  # Only Linux has this file.
        return None
