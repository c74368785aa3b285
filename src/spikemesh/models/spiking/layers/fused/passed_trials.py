"""Remember which operations have passed their trial on this machine, which saves each later start half a minute.

A pass holds until the card, its driver, torch, Triton or our code changes. A failure is not remembered, because its
remedy may be something else, such as installing a compiler. The marks lie in Triton's cache, so they go with the
kernels that were tried.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path

import torch
from blake3 import blake3

from spikemesh.utils.system.activity import read_driver_version

SOURCES = Path(__file__).parents[2]
"""The kernels, the plain layers with which they are compared, and the cases."""


class PassedTrials:
    """The names of the operations that are known to work on one device and for one dtype."""

    def __init__(self, device: str, dtype: torch.dtype) -> None:
        self._folder = _find_folder(device, dtype)

    def __contains__(self, name: str) -> bool:
        return self._folder is not None and (self._folder / name).exists()

    def add(self, name: str) -> None:
        if self._folder is not None:
            with suppress(OSError):  # The trial is then repeated.
                self._folder.mkdir(parents=True, exist_ok=True)
                (self._folder / name).touch()


def _find_folder(device: str, dtype: torch.dtype) -> Path | None:
    if not torch.cuda.is_available():
        return None
    import triton

    card = torch.cuda.get_device_properties(device).uuid
    versions = card, read_driver_version(), sys.version, torch.__version__, triton.__version__, dtype
    digest = blake3(" ".join(map(str, versions)).encode())
    for path in sorted(SOURCES.rglob("*.py")):
        digest.update(path.read_bytes())
    return Path(triton.knobs.cache.dir, "spikemesh-trials", digest.hexdigest(16))
