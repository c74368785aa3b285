"""Read, write and evaluate the user's model, which may be replicated (DDP) or sharded (FSDP2) across ranks.

Rank 0 decides what to do. Before each operation it sends a command to the other ranks, which wait in `follow` and carry
out their part. Everything here must run in the user's thread, between two steps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Literal

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.optim import Optimizer

from spikemesh.diloco.attached.tensors import ModelTensors
from spikemesh.diloco.ranks import Ranks

Operation = Literal["read", "write", "mask", "buffer", "stash", "unstash", "evaluate", "reset", "release"]


class AttachedModel:
    """The user's model and optimizers, as seen from one rank.

    Args:
        evaluate: Returns the model's held-out loss.
    """

    def __init__(
        self, module: nn.Module, optimizers: Sequence[Optimizer], evaluate: Callable[[], float | Tensor] | None
    ) -> None:
        self.module = module
        self.optimizers = optimizers
        self._evaluate = evaluate
        self._sharded_modules = [child for child in module.modules() if isinstance(child, FSDPModule)]
        self._reshard()
        self.tensors = ModelTensors.from_model(module, optimizers)
        self.ranks = Ranks()
        self._parameters = self.tensors.trainable | self.tensors.frozen
        self._initial_buffers = self.read_buffers()
        self._stash: list[Tensor] = []

    @property
    def can_evaluate(self) -> bool:
        return self._evaluate is not None

    @property
    def is_stashed(self) -> bool:
        return bool(self._stash)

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

    def read(self, name: str) -> Tensor:
        """Return a whole parameter on the CPU. The result may share memory with the parameter."""
        parameter = self._parameters[name].detach()
        if isinstance(parameter, DTensor):
            self._command("read", name)
            parameter = parameter.full_tensor()
        return parameter.cpu()

    def write(self, name: str, values: Tensor | None) -> None:
        """Overwrite a parameter with the `values` of rank 0."""
        self._command("write", name)
        self._overwrite(self._parameters[name], values)

    def write_mask(self, name: str, values: Tensor | None) -> None:
        """Overwrite the pruning mask of the parameter `name`."""
        self._command("mask", name)
        self._overwrite(self.tensors.masks[name].tensor, values)

    def write_buffer(self, name: str, values: Tensor | None) -> None:
        self._command("buffer", name)
        self._overwrite(self.tensors.buffers[name].tensor, values)

    def read_buffers(self) -> dict[str, Tensor]:
        """Return CPU copies of this rank's buffers."""
        return {name: buffer.tensor.detach().to("cpu", copy=True) for name, buffer in self.tensors.buffers.items()}

    def _overwrite(self, target: Tensor, values: Tensor | None) -> None:
        self._reshard()
        values = torch.empty(target.shape, dtype=target.dtype) if values is None else values.to(target.dtype)
        values = self.ranks.broadcast_(values.contiguous())
        if isinstance(target, DTensor):
            values = distribute_tensor(values, target.device_mesh, target.placements, src_data_rank=None)
        target.detach().copy_(values)
        torch.clear_autocast_cache()

    def _reshard(self) -> None:
        """Free the gathered copies of the weights that FSDP2 keeps after a forward pass. They would become stale."""
        for module in self._sharded_modules:
            module.reshard()

    def stash(self) -> None:
        """Save the trainable parameters for `unstash`."""
        self._command("stash")
        self._stash = self.copy_shards()

    def unstash(self) -> None:
        self._command("unstash")
        self.restore_shards(self._stash)
        self._stash = []

    def copy_shards(self) -> list[Tensor]:
        """Return CPU copies of this rank's part of the trainable parameters. This involves no other rank."""
        return [shard.to("cpu", copy=True) for shard in self._iter_shards()]

    def restore_shards(self, copies: Sequence[Tensor]) -> bool:
        """Undo all changes since `copy_shards`, and return whether there were any."""
        self._reshard()
        pairs = [*zip(self._iter_shards(), copies, strict=True)]
        changed = [(shard, copy) for shard, copy in pairs if not torch.equal(shard.cpu(), copy)]
        for shard, copy in changed:
            shard.copy_(copy)
        torch.clear_autocast_cache()
        return bool(changed)

    def _iter_shards(self) -> Iterator[Tensor]:
        for parameter in map(Tensor.detach, self.tensors.trainable.values()):
            yield parameter.to_local() if isinstance(parameter, DTensor) else parameter

    def evaluate(self, *, with_initial_buffers: bool = False) -> float:
        """Call the user's `evaluate` in evaluation mode, without affecting the training that it interrupts."""
        assert self._evaluate is not None
        self._command("evaluate", "initial" if with_initial_buffers else "")
        gpus = {parameter.device for parameter in self._parameters.values() if parameter.is_cuda}
        with _preserve_module_state(self.module), torch.random.fork_rng([*gpus]), torch.no_grad():
            self.module.eval()
            if with_initial_buffers:
                self._swap_in_initial_buffers()
            loss = self._evaluate()
        try:
            return float(loss)
        except (TypeError, ValueError, RuntimeError) as error:
            raise TypeError(f"evaluate must return the held-out loss as one number, got {loss!r:.100}") from error

    def _swap_in_initial_buffers(self) -> None:
        """Replace the buffers by those from before `attach`. `_preserve_module_state` undoes this."""
        for name, initial in self._initial_buffers.items():
            buffer = self.tensors.buffers[name]
            current = getattr(buffer.module, buffer.attribute, None)
            if current is not None and current.shape == initial.shape:
                setattr(buffer.module, buffer.attribute, initial.to(current, copy=True))

    def reset_training_state(self) -> None:
        """Clear the optimizers' state, and reset any buffer that has diverged. Learning rates are not changed."""
        self._command("reset")
        for optimizer in self.optimizers:
            optimizer.state.clear()
        for name, initial in self._initial_buffers.items():
            buffer = self.tensors.buffers[name].tensor
            if buffer.shape == initial.shape and not buffer.isfinite().all():
                buffer.detach().copy_(initial)


@contextmanager
def _preserve_module_state(model: nn.Module) -> Iterator[None]:
    """Restore each module's mode, and the state of its neurons (snnTorch's buffers, SpikingJelly's memories)."""
    was_training = model.training
    modes = [(module, module.training) for module in model.modules()]
    tables = [vars(module).get(name, {}) for module in model.modules() for name in ("_buffers", "_memories")]
    copies = [dict(table) for table in tables]
    try:
        yield
    finally:
        model.train(was_training)  # Some modules do more in `train` than set the flag.
        for module, is_training in modes:
            module.training = is_training
        for table, copy in zip(tables, copies, strict=True):
            table.update(copy)
