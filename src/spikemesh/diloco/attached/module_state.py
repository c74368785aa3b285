"""Measure a loss or a gradient of the user's model without disturbing the training that this interrupts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor


@contextmanager
def preserve_module_state(model: nn.Module) -> Iterator[None]:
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


@contextmanager
def set_gradients_aside(model: nn.Module) -> Iterator[None]:
    """Start a block without gradients, and give the parameters their old ones back after it."""
    gradients = [(parameter, parameter.grad) for parameter in model.parameters()]
    with ExitStack() as stack:
        for module in model.modules():
            # DDP would average the new gradients in its buckets, which the old ones may be views of.
            if isinstance(module, nn.parallel.DistributedDataParallel) and not module.static_graph:
                stack.enter_context(module.no_sync())
        try:
            for parameter, _ in gradients:
                parameter.grad = None
            yield
        finally:
            for parameter, gradient in gradients:
                parameter.grad = gradient


def read_gradient(parameter: Tensor) -> Tensor:
    """Return the whole dense gradient on the CPU. With FSDP2, all ranks must call this."""
    gradient = parameter.grad
    if gradient is None:
        return torch.zeros(parameter.shape, device="cpu")
    if isinstance(gradient, DTensor):
        gradient = gradient.full_tensor()
    return gradient.to_dense().to("cpu", copy=True)
