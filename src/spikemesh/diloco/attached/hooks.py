"""Observe `optimizer.step()`, and keep `load_state_dict()` from being published as if it were training."""

from __future__ import annotations

import logging
from collections.abc import Callable
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from spikemesh.diloco.attached.model import AttachedModel

logger = logging.getLogger("spikemesh")

_HOOKS_BY_MODULE: WeakKeyDictionary[nn.Module, Hooks] = WeakKeyDictionary()


class Hooks:
    """Calls `after_step` after each step of the model's last optimizer, until `remove` is called.

    A `load_state_dict` lasts only until the next step. Otherwise the difference between a checkpoint and the run's
    weights would be added to everybody's model.
    """

    def __init__(self, model: AttachedModel, after_step: Callable[[], None]) -> None:
        self._model = model
        self._after_step = after_step
        self._before_load: list[Tensor] | None = None
        self._is_stepping = False
        self._has_warned = False
        self._modules = [module for module in model.module.modules() if _has_own_tensors(module)]
        # A compiled `optimizer.step` would try to trace its hooks.
        before = torch.compiler.disable(self._begin_step)  # type: ignore[no-untyped-call]
        after = torch.compiler.disable(self._end_step)  # type: ignore[no-untyped-call]
        self._handles = [optimizer.register_step_pre_hook(before) for optimizer in model.optimizers]
        self._handles.append(model.optimizers[-1].register_step_post_hook(after))
        for module in self._modules:
            self._handles.append(module.register_load_state_dict_pre_hook(_on_load))  # type: ignore[no-untyped-call]
        _HOOKS_BY_MODULE.update(dict.fromkeys(self._modules, self))

    def remove(self) -> None:
        """Remove all hooks, and undo a `load_state_dict` since the last step."""
        for handle in self._handles:
            handle.remove()
        for module in self._modules:
            del _HOOKS_BY_MODULE[module]
        self._undo_load()

    def before_load(self) -> None:
        if self._before_load is None:
            self._before_load = self._model.copy_shards()

    def _undo_load(self) -> None:
        weights = self._before_load
        if weights is None:
            return
        self._before_load = None
        had_changed = self._model.restore_shards(weights)
        if had_changed and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "spikemesh: discarded the weights from load_state_dict, because an attached model follows its run. "
                "Load a checkpoint before `attach` to start a new run from it, or after the `with` block to use it"
            )

    def _begin_step(self, *_: object) -> None:
        self._undo_load()
        self._is_stepping = True

    def _end_step(self, *_: object) -> None:
        if self._is_stepping:  # An optimizer that calls `super().step()` runs its hooks twice.
            self._is_stepping = False
            self._after_step()


def is_attached(model: nn.Module) -> bool:
    """Return whether any part of `model` is attached to a run."""
    return any(module in _HOOKS_BY_MODULE for module in model.modules())


def _has_own_tensors(module: nn.Module) -> bool:
    return bool([*module.parameters(recurse=False), *module.buffers(recurse=False)])


def _on_load(module: nn.Module, *_: object) -> None:
    # Unlike a bound method, a plain function lets the model be pickled and deep-copied, and ignores the copies.
    hooks = _HOOKS_BY_MODULE.get(module)
    if hooks is not None:
        hooks.before_load()
