"""Copy a flat vector between main memory and tensors on a device, through two small buffers.

A GPU copies at the full speed of its bus, and without blocking the host, only from and to pinned memory, which the OS
cannot page out. Such memory is scarce, so the vector moves in pieces. The host fills or empties one buffer while the
device copies the other. Each function has finished with main memory when it returns.

Shape letters: A is the number of elements in all tensors together, and P that in one piece.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import cycle
from typing import Any

import numpy.typing as npt
import torch
from torch import Tensor

from spikemesh.utils.coordinates import Vector

PIECE_ELEMENTS = 1 << 19
"""Smaller pieces need more calls, and larger ones do not fit in the CPU's cache."""


class StagingBuffer:
    """Room for one piece. Its copies are queued on the device's current stream.

    Args:
        like: A tensor with the dtype and the device of the pieces.

    Attributes:
        values: The buffer's memory. Call `wait` before using it. NumPy copies it with one thread, whereas torch would
            wait for several, which compete with the background work for cores.
    """

    def __init__(self, like: Tensor) -> None:
        # torch keeps pinned memory that was freed, so only the first buffers are slow to allocate.
        self._tensor = torch.empty(PIECE_ELEMENTS, dtype=like.dtype, device="cpu", pin_memory=like.is_cuda)
        self._copied = torch.cuda.Event() if like.is_cuda else None  # type: ignore[no-untyped-call]
        self.values = self._tensor.numpy()

    def send_to(self, piece: Tensor, *, add: bool) -> None:
        """Begin to overwrite `piece` [P] with the first values, or to add them to it."""
        source = self._tensor[: len(piece)]
        if add:
            piece.add_(source.to(piece.device, non_blocking=self._copied is not None))
        else:
            piece.copy_(source, non_blocking=self._copied is not None)
        self._record(piece.device)

    def receive_from(self, piece: Tensor) -> None:
        """Begin to overwrite the first values with `piece` [P]."""
        self._tensor[: len(piece)].copy_(piece, non_blocking=self._copied is not None)
        self._record(piece.device)

    def _record(self, device: torch.device) -> None:
        if self._copied is not None:
            self._copied.record(torch.cuda.current_stream(device))

    def wait(self) -> None:
        """Wait until the last copy has finished, if there was one."""
        if self._copied is not None:
            self._copied.synchronize()


def upload(source: Vector, targets: Sequence[Tensor], *, add: bool = False) -> None:
    """Overwrite contiguous tensors with consecutive parts of `source` [A], or add those parts to them."""
    buffers = StagingBuffer(targets[0]), StagingBuffer(targets[0])
    for (span, piece), buffer in zip(_iter_pieces(targets), cycle(buffers)):
        buffer.wait()
        buffer.values[: len(piece)] = source[span]
        buffer.send_to(piece, add=add)
    for buffer in buffers:
        buffer.wait()


def download(sources: Sequence[Tensor], target: npt.NDArray[Any]) -> None:
    """Concatenate the values of contiguous tensors in `target` [A]."""
    buffers = StagingBuffer(sources[0]), StagingBuffer(sources[0])

    def empty(buffer: StagingBuffer, span: slice) -> None:
        buffer.wait()
        target[span] = buffer.values[: span.stop - span.start]

    previous = None
    for (span, piece), buffer in zip(_iter_pieces(sources), cycle(buffers)):
        buffer.receive_from(piece)
        if previous is not None:
            empty(*previous)
        previous = buffer, span
    if previous is not None:
        empty(*previous)


def _iter_pieces(tensors: Sequence[Tensor]) -> Iterator[tuple[slice, Tensor]]:
    """Yield flat views [P] that cover the tensors, each with its slice of the vector."""
    start = 0
    for tensor in tensors:
        for piece in torch.split(tensor.detach().view(-1), PIECE_ELEMENTS):
            stop = start + len(piece)
            yield slice(start, stop), piece
            start = stop
