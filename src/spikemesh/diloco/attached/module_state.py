"""Measure the loss of the user's model without disturbing the training that this interrupts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import nn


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
