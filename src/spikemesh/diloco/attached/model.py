"""Read, write and evaluate the user's model, which may be replicated (DDP) or sharded (FSDP2) across ranks.

With several ranks, only rank 0 has a node and decides what to do. Before an operation that needs all ranks, it sends a
command to the others, which wait in `follow` and call the same method. They pass `values=None`, and receive the values
by broadcast. Everything here must run in the user's thread, between two steps.

A *shard* is one rank's part of a tensor, which is the whole tensor without FSDP2. A buffer or a frozen parameter is
*shared* if the run averages it between workers. Tensors are written in two ways:

- Rank 0 sends the run's values to all ranks: `write` for a trainable parameter, `write_mask` for its pruning mask, and
  `write_buffer` for a shared buffer.
- Each rank puts back copies that it has saved itself. `unstash` undoes a trial of other weights, and `restore_shards`
  the user's `load_state_dict`. `reset_training_state` repairs non-finite buffers, and `evaluate` can swap in the
  initial buffers for one call.

Autocast caches low-precision copies of the weights, so a write clears that cache.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.optim import Optimizer

from spikemesh.diloco.attached.arrays import describe_buffer, has_same_bits, to_array, to_layout
from spikemesh.diloco.attached.module_state import preserve_module_state
from spikemesh.diloco.attached.spare_memory import copy_to_spare_memory
from spikemesh.diloco.attached.tensors import ModelTensors
from spikemesh.diloco.ranks import Ranks
from spikemesh.utils.coordinates import BufferSpec

Operation = Literal["read", "write", "mask", "buffer", "stash", "unstash", "evaluate", "remember", "reset", "release"]

SAMPLED_VALUES = 256


class AttachedModel:
    """The user's model and optimizers, as seen from one rank.

    Args:
        evaluate: Returns the model's held-out loss.
        local: Patterns for the names of tensors in which workers may differ.

    Attributes:
        has_cuda_graph: Whether a CUDA graph takes the optimizers' steps, and so relies on the addresses of their state.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizers: Sequence[Optimizer],
        evaluate: Callable[[], float | Tensor] | None,
        local: Sequence[str] = (),
    ) -> None:
        self._local = local
        self.module = module
        self.optimizers = optimizers
        self.has_cuda_graph = False
        self._evaluate = evaluate
        self._sharded_modules = [child for child in module.modules() if isinstance(child, FSDPModule)]
        self._reshard()
        self.tensors = ModelTensors.from_model(module, optimizers)
        self._parameters = self.tensors.trainable | self.tensors.frozen
        self._initial_buffers = self.read_buffers()  # The values before training. See `remember_initial_buffers`.
        self._shared_buffers: dict[str, None] = {}  # The names that `write_buffer` has been called with, in order.
        self._stash: list[Tensor] = []
        self.ranks = Ranks()

    @property
    def trainable(self) -> Mapping[str, Tensor]:
        return self.tensors.trainable

    @property
    def can_evaluate(self) -> bool:
        return self._evaluate is not None

    def may_differ(self, name: str) -> bool:
        """Return whether the user has allowed this tensor to differ between workers."""
        return any(fnmatchcase(name, pattern) for pattern in self._local)

    def follow(self) -> None:
        """On a rank other than 0, carry out commands until rank 0 calls `release`."""
        operations: dict[Operation, Callable[..., object]] = {
            "read": self.read,
            "write": partial(self.write, values=None),
            "mask": partial(self.write_mask, values=None),
            "buffer": partial(self.write_buffer, values=None),
            "stash": lambda _: self.stash(),
            "unstash": lambda _: self.unstash(),
            "evaluate": lambda name: self.evaluate(with_initial_buffers=name == "initial"),
            "remember": lambda _: self.remember_initial_buffers(),
            "reset": lambda _: self.reset_training_state(),
        }
        while True:
            operation, name = self.ranks.receive(tuple[Operation, str])
            if operation == "release":
                return
            operations[operation](name)

    def release(self) -> None:
        """On rank 0, let the other ranks return from `follow`."""
        self._command("release")

    def _command(self, operation: Operation, name: str = "") -> None:
        if self.ranks.rank == 0:
            self.ranks.send((operation, name))

    def find(self, name: str) -> Tensor | None:
        """Return a parameter or a persistent buffer, or None if the model has no values under this name now.

        A module may replace its buffer at any time, also by None or by a lazy or meta tensor, which has no values.
        """
        buffer = self.tensors.buffers.get(name)
        if buffer is not None:
            return buffer.tensor if buffer.has_values else None
        return self._parameters.get(name)

    def get(self, name: str) -> Tensor:
        """Like `find`, for a tensor that is known to exist."""
        return self._parameters[name] if name in self._parameters else self.tensors.buffers[name].tensor

    def fits(self, spec: BufferSpec) -> bool:
        """Return whether the model has a tensor that can hold one of the run's buffers, in any precision."""
        tensor = self.find(spec.name)
        if tensor is None or tensor.is_quantized:
            return False
        own = describe_buffer(spec.name, tensor)
        return own.shape == spec.shape and own.numpy_dtype.kind == spec.numpy_dtype.kind

    def read(self, name: str) -> Tensor:
        """Return a whole parameter or buffer on the CPU. The result may share memory with it."""
        tensor = self.get(name).detach()
        if isinstance(tensor, DTensor):
            self._command("read", name)
            tensor = tensor.full_tensor()
        return tensor.cpu()

    def read_masks(self) -> dict[str, Tensor]:
        """Return a boolean CPU mask for each pruned parameter, by name. It is True for the remaining weights."""
        return {name: buffer.tensor.cpu() != 0 for name, buffer in self.tensors.masks.items()}

    def read_sample(self, name: str) -> bytes:
        """Return a few evenly spaced values of this rank's shard of a dense tensor, to notice changes cheaply."""
        tensor = self.find(name)
        if tensor is None or tensor.layout != torch.strided or tensor.is_quantized:
            return b""
        values = _get_shard(tensor).reshape(-1)
        stride = len(values) // SAMPLED_VALUES + 1
        return to_array(values[::stride]).tobytes()

    def write(self, name: str, values: Tensor | None) -> None:
        """Overwrite a parameter with the `values` of rank 0."""
        self._command("write", name)
        self._broadcast_into(self._parameters[name], values)

    def write_mask(self, name: str, values: Tensor | None) -> None:
        """Overwrite the pruning mask of the parameter `name`."""
        self._command("mask", name)
        self._broadcast_into(self.tensors.masks[name].tensor, values)

    def write_buffer(self, name: str, values: Tensor | None) -> None:
        """Overwrite a buffer or a frozen parameter with the dense `values` of rank 0, which have its dtype."""
        self._command("buffer", name)
        self._shared_buffers[name] = None
        target = self.get(name)
        if isinstance(target, DTensor):  # Each rank keeps only its shard of the values.
            self._broadcast_into(target, values)
            return
        # Each rank has the whole tensor, but it may not be writable in place, as `_broadcast_into` requires.
        if values is None:
            values = torch.empty(target.shape, dtype=target.dtype, device="cpu")
        self._set_shard(name, self.ranks.broadcast_(values))

    def _set_shard(self, name: str, values: Tensor) -> bool:
        """Set this rank's shard of a buffer or a frozen parameter, and return whether that has changed it."""
        # Since `values` were saved, the module may have dropped or resized its buffer, as for a new batch size. The old
        # values then no longer apply, which is not an error.
        tensor = self.find(name)
        if tensor is None:
            return False
        target = _get_shard(tensor)
        if target.shape != values.shape or has_same_bits(target, values):
            return False
        buffer = self.tensors.buffers.get(name)  # None for a frozen parameter.
        if buffer is None or _is_writable(target):
            target.copy_(values)
        else:  # `copy_` cannot write this buffer, so give the module a new one.
            setattr(buffer.module, buffer.attribute, to_layout(values.to_dense(), target))
        torch.clear_autocast_cache()
        return True

    def read_buffers(self) -> dict[str, Tensor]:
        """Return CPU copies of this rank's buffers."""
        return {name: buffer.tensor.detach().to("cpu", copy=True) for name, buffer in self.tensors.buffers.items()}

    def _broadcast_into(self, target: Tensor, values: Tensor | None) -> None:
        """Broadcast the whole `values` from rank 0, and copy this rank's shard of them into `target` in place."""
        self._reshard()
        if values is None:
            values = torch.empty(target.shape, dtype=target.dtype, device="cpu")
        values = self.ranks.broadcast_(values.to(target.dtype).contiguous())
        if isinstance(target, DTensor):
            values = distribute_tensor(values, target.device_mesh, target.placements, src_data_rank=None)
        target.detach().copy_(values)
        torch.clear_autocast_cache()

    def _reshard(self) -> None:
        """Free the gathered copies of the weights that FSDP2 keeps after a forward pass. They would become stale."""
        for module in self._sharded_modules:
            module.reshard()

    def stash(self) -> None:
        """Save the trainable parameters and shared buffers, so that other weights can be evaluated until `unstash`."""
        self._command("stash")
        self._stash = [*copy_to_spare_memory([*self._iter_shards()]), *self._copy_buffer_shards()]

    def unstash(self) -> None:
        self._command("unstash")
        self._restore_shards(self._stash)
        self._stash = []

    def copy_shards(self) -> list[Tensor]:
        """Return CPU copies of this rank's shards of the trainable parameters, and then of the shared buffers.

        This involves no other rank.
        """
        return [*(shard.to("cpu", copy=True) for shard in self._iter_shards()), *self._copy_buffer_shards()]

    def _copy_buffer_shards(self) -> list[Tensor]:
        """A buffer without values gets an empty placeholder."""
        buffers = (self.find(name) for name in self._shared_buffers)
        shards = [torch.empty(0, device="cpu") if buffer is None else _get_shard(buffer) for buffer in buffers]
        return [shard.to("cpu", copy=True) for shard in shards]

    def restore_shards(self, copies: Sequence[Tensor]) -> bool:
        """Undo all changes since `copy_shards`, and return whether there were any."""
        self._reshard()
        pairs = zip(self._iter_shards(), copies, strict=False)
        have_weights_changed = not all(torch.equal(shard.cpu(), copy) for shard, copy in pairs)
        have_buffers_changed = self._restore_shards(copies)
        return have_weights_changed or have_buffers_changed

    def _restore_shards(self, copies: Sequence[Tensor]) -> bool:
        """Return whether a buffer has changed. Comparing the weights would move them all from their device."""
        self._reshard()
        num_trainable = len(self.tensors.trainable)
        for shard, copy in zip(self._iter_shards(), copies[:num_trainable], strict=True):
            shard.copy_(copy)
        torch.clear_autocast_cache()
        buffers = zip(self._shared_buffers, copies[num_trainable:], strict=True)
        were_assigned = [self._set_shard(name, copy) for name, copy in buffers]
        return any(were_assigned)

    def _iter_shards(self) -> Iterator[Tensor]:
        return map(_get_shard, self.tensors.trainable.values())

    def evaluate(self, *, with_initial_buffers: bool = False) -> float:
        """Call the user's `evaluate` in evaluation mode, without affecting the training that it interrupts.

        Args:
            with_initial_buffers: Set this to evaluate the run's initial weights. Trained buffers, such as BatchNorm's
                statistics, would not fit those weights.
        """
        assert self._evaluate is not None
        self._command("evaluate", "initial" if with_initial_buffers else "")
        with preserve_module_state(self.module), torch.random.fork_rng(self._find_gpus()), torch.no_grad():
            self.module.eval()
            if with_initial_buffers:
                self._swap_in_initial_buffers()
            loss = self._evaluate()
        try:
            return float(loss)
        except (TypeError, ValueError, RuntimeError) as error:
            raise TypeError(f"evaluate must return the held-out loss as one number, got {loss!r:.100}") from error

    def _find_gpus(self) -> list[torch.device]:
        return [*{parameter.device for parameter in self._parameters.values() if parameter.is_cuda}]

    def remember_initial_buffers(self) -> None:
        """Save the current buffers as the initial ones. The caller has just loaded the run's initial values."""
        self._command("remember")
        self._initial_buffers = self.read_buffers()

    def _swap_in_initial_buffers(self) -> None:
        """Replace the buffers by the initial ones. `preserve_module_state` undoes this."""
        for name, initial in self._initial_buffers.items():
            buffer = self.tensors.buffers[name]
            current = getattr(buffer.module, buffer.attribute, None)
            if current is not None and current.shape == initial.shape:
                setattr(buffer.module, buffer.attribute, initial.to(current, copy=True))

    def reset_training_state(self) -> None:
        """Clear the optimizers' state, and give each buffer that holds NaN or infinity its initial values again.

        Learning rates are not changed.
        """
        self._command("reset")
        for optimizer in self.optimizers:
            if self.has_cuda_graph:  # Its replays would go on writing to the freed memory.
                _zero_state(optimizer)
            else:
                optimizer.state.clear()
        for name, initial in self._initial_buffers.items():
            buffer = self.find(name)
            is_dense = buffer is not None and buffer.layout == torch.strided and not buffer.is_quantized
            if is_dense and not np.isfinite(to_array(_get_shard(self.get(name)))).all():
                self._set_shard(name, _get_shard(initial))


def _zero_state(optimizer: Optimizer) -> None:
    """Set the optimizer's state to zero in place, which is how Adam and SGD with momentum start."""
    for state in optimizer.state.values():
        for value in state.values():
            if isinstance(value, Tensor):
                value.zero_()


def _get_shard(tensor: Tensor) -> Tensor:
    tensor = tensor.detach()
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def _is_writable(tensor: Tensor) -> bool:
    """Return False for a tensor that is sparse, was made in inference mode, or repeats elements as `expand` does."""
    return tensor.layout == torch.strided and not tensor.is_inference() and 0 not in tensor.stride()
