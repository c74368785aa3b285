"""Send commands, tensors and errors between the processes of `torch.distributed`, without pickling.

Under `torchrun`, several processes train as one worker, and only rank 0 runs a node. `attach` and the built-in trainer
use `Ranks` to tell the other ranks what to do, and to send them the merged weights.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import TypeVar

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

T = TypeVar("T")

TIMEOUT = timedelta(days=365)
"""Rank 0 may be downloading or paused for a long time. If its process dies, the other ranks fail at once anyway."""

MAX_GATHERED_BYTES = 1024


class Ranks:
    """The processes that together form one worker. Without `torch.distributed`, this is a single process.

    All ranks must construct this object and call its methods in the same order. It communicates through a gloo group of
    its own, so it neither waits for a GPU nor interferes with the collectives of training.
    """

    def __init__(self) -> None:
        is_initialized = dist.is_available() and dist.is_initialized()
        self.rank = dist.get_rank() if is_initialized else 0
        self.size = dist.get_world_size() if is_initialized else 1
        self._group = dist.new_group(backend="gloo", timeout=TIMEOUT) if self.size > 1 else None

    def broadcast_(self, tensor: Tensor) -> Tensor:
        """Overwrite the contiguous CPU tensor `tensor` with that of rank 0, and return it."""
        if self._group is not None and tensor.numel():
            dist.broadcast(tensor.view(-1).view(torch.uint8), 0, self._group)
        return tensor

    def send(self, message: object) -> None:
        """On rank 0, send a value that msgspec can encode. The other ranks must call `receive`."""
        if self._group is not None:
            data = torch.frombuffer(bytearray(msgspec.msgpack.encode(message)), dtype=torch.uint8)
            self.broadcast_(torch.tensor([len(data)], device="cpu"))
            self.broadcast_(data)

    def receive(self, kind: type[T]) -> T:
        """Return the value that rank 0 sends next."""
        num_bytes = self.broadcast_(torch.tensor([0], device="cpu"))
        data = self.broadcast_(torch.empty(int(num_bytes), dtype=torch.uint8, device="cpu"))
        return msgspec.msgpack.decode(data.numpy().data, type=kind)

    def gather(self, text: str) -> list[str]:
        """Return the first `MAX_GATHERED_BYTES` of each rank's `text` on every rank. This needs at least two ranks."""
        padded = text.encode(errors="replace")[:MAX_GATHERED_BYTES].ljust(MAX_GATHERED_BYTES, b"\0")
        own = torch.frombuffer(bytearray(padded), dtype=torch.uint8)
        parts = [torch.empty_like(own) for _ in range(self.size)]
        dist.all_gather(parts, own, self._group)
        return [part.numpy().tobytes().rstrip(b"\0").decode(errors="ignore") for part in parts]

    def barrier(self) -> None:
        """Wait until all ranks have received everything, so that `close` cannot cut a message short."""
        if self._group is not None:
            with suppress(RuntimeError):  # A rank that has passed the barrier may have closed its connections already.
                dist.barrier(self._group)

    def close(self) -> None:
        """Free the group's threads and connections, without waiting. A rank that still uses them gets an error."""
        if self._group is not None:
            with suppress(ValueError):  # Destroying the default group has destroyed this one too.
                dist.destroy_process_group(self._group)
            self._group = None
