"""Screen on a GPU whenever that works and has room, and on the CPU otherwise. The whole run depends on an aggregator.

Everything here that touches the GPU holds `room.PRODUCTS_LOCK`, so screening and scoring can share one model there.

Shape letters: A is the number of trainable parameters, and S the number of sequences in a sample.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
import numpy.typing as npt
import torch

from spikemesh.errors import GpuLost, InsufficientMemory
from spikemesh.lm.train.failures import explain_out_of_memory
from spikemesh.lm.train.gpu import room
from spikemesh.lm.train.gpu.arrays import GpuArrays
from spikemesh.lm.train.gpu.faults import explain_lost_gpu
from spikemesh.lm.train.memory import USABLE_FRACTION
from spikemesh.lm.train.screening import Losses, Screener
from spikemesh.notices import Code, Notice
from spikemesh.run.gpu_claims import write_claim
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.coordinates.arrays import NUMPY, Arrays
from spikemesh.utils.progress import Progress
from spikemesh.utils.system.supervisor import GPU_LOST

Result = TypeVar("Result")

CLAIM_TOLERANCE = 0.05
"""A smaller change of the memory that the process holds is not worth writing its claim again."""
RETRY_S = 60.0
"""After running out of memory, the GPU is left alone for this long, because each move loads the whole model."""


@dataclass(frozen=True)
class _OnGpu:
    """A `vector` [A] on the GPU `device`, which any thread may read."""

    vector: Vector
    device: str

    dtype = np.dtype(np.float32)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.vector.shape

    def __getitem__(self, span: slice, /) -> npt.NDArray[np.float32]:
        with room.PRODUCTS_LOCK, explain_lost_gpu(self.device):
            return self.vector[span]


class FallbackScreener:
    """Has the methods of a `Screener`. A call that fails on the GPU is repeated on the CPU, so no cohort is lost.

    Args:
        device: The GPU.
        needed_bytes: The memory that screening takes there. Trainers on the same card leave that much free.
        make_on_gpu: Returns a new screener for the GPU.
        make_on_cpu: The same for the CPU. Only one of the two exists at a time.
        emit: Tells the owner about each move.
    """

    def __init__(
        self,
        device: str,
        needed_bytes: int,
        make_on_gpu: Callable[[], Screener],
        make_on_cpu: Callable[[], Screener],
        emit: Callable[[Notice], None],
    ) -> None:
        self._device = device
        self._needed_bytes = math.ceil(needed_bytes / USABLE_FRACTION)
        self._make_on_gpu = make_on_gpu
        self._make_on_cpu = make_on_cpu
        self._emit = emit
        self._on_gpu: Screener | None = None
        self._on_cpu: Screener | None = None
        self._retry_at_s = -math.inf  # It is finite while screening is on the CPU.
        self._uuid = room.get_uuid(device)
        self._held_bytes = 0
        write_claim(self._uuid, self, self._needed_bytes)

    def compute_gradient(self, theta: Vector) -> Vector:
        gradient = self._try_on_gpu(lambda: self._get_on_gpu().compute_gradient(theta))
        return self._get_on_cpu().compute_gradient(theta) if gradient is None else _OnGpu(gradient, self._device)

    def compare_losses(self, thetas: Sequence[Vector]) -> list[Losses]:
        return self._call(lambda screener: screener.compare_losses(thetas))

    def calculate(self, function: Callable[[Arrays], Result]) -> Result:
        """Call a function without side effects on the GPU's arrays, or else on NumPy's. It must not return None."""
        try:
            result = self._try_on_gpu(lambda: function(GpuArrays(self._device)))
        except RuntimeError as error:  # A vendor's build of torch may lack an operation.
            logging.getLogger("spikemesh").warning("repeating a calculation on the CPU: %.200s", error)
            result = None
        return function(NUMPY) if result is None else result

    def score_on_gpu(self, theta: Vector, documents: Sequence[bytes], seq_len: int, progress: Progress) -> float | None:
        """Return the result of `Screener.score`, or None without the GPU. Another thread may screen meanwhile.

        On the CPU, scoring takes so long that it needs a model of its own, or cohorts would have to wait.
        """
        return self._try_on_gpu(lambda: self._get_on_gpu().score(theta, documents, seq_len, progress))

    def _call(self, function: Callable[[Screener], Result]) -> Result:
        result = self._try_on_gpu(lambda: function(self._get_on_gpu()))
        return function(self._get_on_cpu()) if result is None else result

    def _get_on_gpu(self) -> Screener:
        self._on_gpu = self._on_gpu or self._make_on_gpu()
        return self._on_gpu

    def _get_on_cpu(self) -> Screener:
        screener = self._on_cpu or self._make_on_cpu()
        self._on_cpu = screener
        return screener

    def _try_on_gpu(self, function: Callable[[], Result]) -> Result | None:
        """Return `function()`, or None if the GPU is lost or full."""
        with room.PRODUCTS_LOCK:
            if GPU_LOST.is_set() or time.monotonic() < self._retry_at_s:
                return None
            was_on_cpu = math.isfinite(self._retry_at_s)
            try:
                result = self._call_on_gpu(function)
            except (GpuLost, InsufficientMemory) as error:
                problem = error.problem
            else:
                self._on_cpu = None
                self._retry_at_s = -math.inf
                if was_on_cpu:
                    self._emit(Notice.info(Code.SCREENING_MOVED, "screening is back on the GPU", device=self._device))
                return result

            # The traceback refers to the model, so that can be freed only outside of the `except` block.
            self._on_gpu = None
            self._retry_at_s = time.monotonic() + RETRY_S
            if not GPU_LOST.is_set():
                room.empty_cache()
                self._update_claim()
            if not was_on_cpu:
                text = f"screening continues on the CPU for now, which makes rounds longer: {problem}"
                self._emit(Notice.warning(Code.SCREENING_MOVED, text, device="cpu"))
            return None

    def _update_claim(self) -> None:
        held_bytes = torch.accelerator.memory_reserved()
        if abs(held_bytes - self._held_bytes) > CLAIM_TOLERANCE * self._needed_bytes:
            self._held_bytes = held_bytes
            write_claim(self._uuid, self, self._needed_bytes, held_bytes)

    def _call_on_gpu(self, function: Callable[[], Result]) -> Result:
        with explain_lost_gpu(self._device), explain_out_of_memory("the aggregator's tensors"):
            # On Windows, a card that a game has filled would not fail, but become very slow.
            if room.measure_room(self._device) < self._needed_bytes:
                raise InsufficientMemory("other programs are using the GPU's memory.")
            result = function()
            self._update_claim()
        return result
