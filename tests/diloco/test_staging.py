"""Copies through the staging buffers are right whenever the device gets around to them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

import numpy as np
import pytest
import torch
from torch import Tensor

from spikemesh.diloco import staging
from spikemesh.diloco.staging import StagingBuffer, download, upload

SHAPES = (3, 7), (), (8,), (2, 2), (1,)


class LateBuffer(StagingBuffer):
    """Like a busy GPU, this carries out its copies in order, and only when somebody waits for them."""

    def __init__(self, queue: deque[tuple[StagingBuffer, Callable[[], None]]], like: Tensor) -> None:
        super().__init__(like)
        self._queue = queue

    def send_to(self, piece: Tensor, *, add: bool) -> None:
        self._queue.append((self, partial(super().send_to, piece, add=add)))

    def receive_from(self, piece: Tensor) -> None:
        self._queue.append((self, partial(super().receive_from, piece)))

    def wait(self) -> None:
        while any(buffer is self for buffer, _ in self._queue):
            _, copy = self._queue.popleft()
            copy()


@pytest.mark.parametrize("dtype", [torch.float32, torch.uint8])
@pytest.mark.parametrize("piece_elements", [1, 4, staging.PIECE_ELEMENTS])
@pytest.mark.parametrize("is_late", [False, True])
def test_vector_makes_a_round_trip(
    monkeypatch: pytest.MonkeyPatch, dtype: torch.dtype, piece_elements: int, is_late: bool
) -> None:
    monkeypatch.setattr(staging, "PIECE_ELEMENTS", piece_elements)
    if is_late:
        monkeypatch.setattr(staging, "StagingBuffer", partial(LateBuffer, deque()))
    tensors = [torch.ones(shape, dtype=dtype) for shape in SHAPES]
    vector = torch.arange(sum(map(Tensor.numel, tensors)), dtype=dtype).numpy()
    vector.flags.writeable = False

    upload(vector, tensors)
    assert torch.cat([tensor.flatten() for tensor in tensors]).tolist() == vector.tolist()
    upload(vector, tensors, add=True)
    result = np.zeros_like(vector)
    download(tensors, result)
    assert result.tolist() == (2 * vector).tolist()
