"""The PyTorch hooks through which `attach` follows a training loop that it does not own. There are three kinds:

- Hooks on the attached optimizers report each step.
- Hooks on the modules copy the weights before a `load_state_dict()`, so that the next step can refuse other weights.
- Global hooks on all optimizers notice when the loop continues with a new optimizer, or trains what is not shared.

A CUDA graph runs the hooks only while it captures `optimizer.step()`, which changes no weight and forbids waiting for
the GPU. They do nothing then. Its replays run no Python code, so the user reports them with `Swarm.after_replay`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.tensors import unwrap
from spikemesh.errors import ModelMismatch
from spikemesh.notices import Code, Notice, log_notice

_HOOKS_BY_MODULE: WeakKeyDictionary[nn.Module, Hooks] = WeakKeyDictionary()
_ACTIVE_HOOKS: set[Hooks] = set()

STEPS_TO_REPLACE = 2
"""Another optimizer replaces an attached one after this many steps on its parameters, if that one has taken none.

One step is no evidence, because a wrapper such as Lookahead and the optimizer inside it step in turn.
"""

FIRST_STEP_TIMEOUT_S = 300.0
"""Warn if the first step takes longer. A CUDA graph that was captured before `attach` gives no other sign."""

REPLAY_HINT = "If a CUDA graph replays `optimizer.step()`, call `swarm.after_replay()` after each replay."

MAX_LOGS_WITHOUT_REPLAY = 100
"""A loop that calls `Swarm.log` this often after a capture is training, and has forgotten to report its replays."""


class Hooks:
    """Calls `after_step` after each step of the model's last optimizer, until `remove` is called.

    If the loop goes on with a new optimizer for the same parameters, that one is observed instead.

    A step from weights that `load_state_dict` has brought raises `ModelMismatch`. Otherwise the difference between a
    checkpoint and the run's weights would be added to everybody's model.

    Attributes:
        awaits_replay: Whether a CUDA graph has captured the step, and no step has been reported since.
    """

    def __init__(self, model: AttachedModel, after_step: Callable[[], None]) -> None:
        self._model = model
        self._after_step = after_step
        self._before_load: list[Tensor] | None = None
        self._is_stepping = False
        self.awaits_replay = False
        self._num_logs_without_replay = 0
        self._modules = [module for module in model.module.modules() if _has_own_tensors(module)]
        self._handles = [module.register_load_state_dict_pre_hook(_on_load) for module in self._modules]  # type: ignore[no-untyped-call]
        self._step_handles: list[RemovableHandle] = []
        self._num_missed: dict[Optimizer, int] = {}
        """For each attached optimizer, the steps that others have taken on its parameters since its own last step."""
        self._checked: WeakSet[Optimizer] = WeakSet()  # Those that `before_any_step` has accepted.
        self._observe_optimizers()
        _HOOKS_BY_MODULE.update(dict.fromkeys(self._modules, self))
        _ACTIVE_HOOKS.add(self)
        _observe_all_optimizers()
        self._first_step_timer = threading.Timer(FIRST_STEP_TIMEOUT_S, _warn_of_no_step)
        self._first_step_timer.daemon = True
        self._first_step_timer.start()

    def _observe_optimizers(self) -> None:
        for handle in self._step_handles:
            handle.remove()
        optimizers = self._model.optimizers
        # A compiled `optimizer.step` would try to trace its hooks.
        before = torch.compiler.disable(self._begin_step)  # type: ignore[no-untyped-call]
        after = torch.compiler.disable(self._end_step)  # type: ignore[no-untyped-call]
        self._step_handles = [optimizer.register_step_pre_hook(before) for optimizer in optimizers]
        self._step_handles.append(optimizers[-1].register_step_post_hook(after))
        self._num_missed = dict.fromkeys(optimizers, 0)

    def remove(self) -> None:
        """Remove all hooks. Call `undo_load` afterward."""
        _ACTIVE_HOOKS.discard(self)
        self._first_step_timer.cancel()
        for handle in (*self._handles, *self._step_handles):
            handle.remove()
        for module in self._modules:
            del _HOOKS_BY_MODULE[module]

    def observes(self, model: nn.Module) -> bool:
        """Return whether any part of `model` has these hooks."""
        return any(_HOOKS_BY_MODULE.get(module) is self for module in model.modules())

    def before_load(self) -> None:
        if self._before_load is None:
            self._before_load = self._model.copy_shards()

    def undo_load(self) -> ModelMismatch | None:
        """Undo a `load_state_dict` since the last step. Return the error to raise if it has left other weights."""
        weights = self._before_load
        self._before_load = None
        if weights is None or not self._model.restore_shards(weights):
            return None
        return ModelMismatch(
            "load_state_dict has replaced the weights of an attached model, which must follow its run. The model has "
            "its earlier weights again.",
            hint="Load a checkpoint before `attach` to start a new run from it, or after the `with` block to use it. "
            "To try other weights in between, load the model's own again before the next step.",
        )

    def _refuse_load(self) -> None:
        if error := self.undo_load():
            raise error

    def _begin_step(self, optimizer: Optimizer, *_: object) -> None:
        if is_capturing():
            self._note_capture()
            return
        self._num_missed[optimizer] = 0
        self._refuse_load()
        self._is_stepping = True

    def _end_step(self, *_: object) -> None:
        if self._is_stepping:  # An optimizer that calls `super().step()` runs its hooks twice.
            self._is_stepping = False
            self._report_step()

    def _report_step(self) -> None:
        self._first_step_timer.cancel()
        self.awaits_replay = False
        self._after_step()

    def _note_capture(self) -> None:
        if not self._model.has_cuda_graph:
            text = "a CUDA graph is capturing optimizer.step(), and spikemesh cannot see its replays"
            hint = "Call `swarm.after_replay()` after each replay. Otherwise no round ends."
            log_notice(Notice.warning(Code.STEP_CAPTURED, text, hint=hint))
            self.awaits_replay = True
        self._model.has_cuda_graph = True

    def note_log(self) -> None:
        """Raise if the loop keeps logging steps of a CUDA graph, and reports none of them."""
        self._num_logs_without_replay += self.awaits_replay
        if self.awaits_replay and self._num_logs_without_replay >= MAX_LOGS_WITHOUT_REPLAY:
            raise describe_unseen_replays()

    def after_replay(self) -> None:
        """Report a step that a CUDA graph has taken."""
        self._model.has_cuda_graph = True
        self._refuse_load()
        self._report_step()

    def before_any_step(self, optimizer: Optimizer) -> None:
        """Refuse a new optimizer that would train what is not shared. This is called for all of the process."""
        if optimizer in self._num_missed or optimizer in self._checked:
            return
        model = self._model
        unshared = _collect_parameters(optimizer) - set(model.tensors.trainable.values())
        for name, parameter in unwrap(model.module).named_parameters():
            if parameter in unshared and parameter.requires_grad and not model.may_differ(name):
                raise ModelMismatch(
                    f"a new optimizer trains {name}, which the run does not share.",
                    hint="To share it, start a new run from this model with that optimizer. To train it only on this "
                    f'worker, pass local=["{name}"] to `attach`.',
                )
        self._checked.add(optimizer)

    def after_any_step(self, optimizer: Optimizer) -> None:
        """Follow the loop to a new optimizer. This is called for all optimizers of the process."""
        if optimizer in self._num_missed:
            return
        parameters = _collect_parameters(optimizer)
        if is_capturing():
            if not parameters.isdisjoint(self._model.trainable.values()):
                self._note_capture()
            return
        for old in self._model.optimizers[::-1]:
            if not parameters.isdisjoint(_collect_parameters(old)):
                self._num_missed[old] += 1
                if self._num_missed[old] == STEPS_TO_REPLACE:
                    self._replace(old, optimizer)
                return

    def _replace(self, old: Optimizer, new: Optimizer) -> None:
        self._model.optimizers = [new if optimizer is old else optimizer for optimizer in self._model.optimizers]
        self._observe_optimizers()
        self._refuse_load()
        if new is self._model.optimizers[-1]:
            for _ in range(STEPS_TO_REPLACE):  # Report the steps that the new optimizer has already taken.
                self._report_step()


def is_capturing() -> bool:
    """Return whether a CUDA graph is recording this thread's work, instead of the GPU doing it."""
    # Without the first condition, this would initialize CUDA, or fail in a build of torch that lacks it.
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()  # type: ignore[no-untyped-call]


def describe_unseen_replays() -> ModelMismatch:
    return ModelMismatch(
        "a CUDA graph has captured optimizer.step(), but no replay was reported, so its training is not published. "
        "The model keeps its own weights.",
        hint="Call `swarm.after_replay()` after each replay.",
    )


def _warn_of_no_step() -> None:
    text = "the optimizer that was passed to `attach` has not taken a step yet, so nothing is being published"
    log_notice(Notice.warning(Code.NO_STEP_TAKEN, text, hint=REPLAY_HINT))


def _collect_parameters(optimizer: Optimizer) -> set[Tensor]:
    return {parameter for group in optimizer.param_groups for parameter in group["params"]}


@cache
def _observe_all_optimizers() -> None:
    """Register the global hooks, once. Removing them could break the step of an optimizer in another thread."""
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_any_step))  # type: ignore[no-untyped-call]
    register_optimizer_step_post_hook(torch.compiler.disable(_after_any_step))  # type: ignore[no-untyped-call]


def _before_any_step(optimizer: Optimizer, *_: object) -> None:
    for hooks in [*_ACTIVE_HOOKS]:
        hooks.before_any_step(optimizer)


def _after_any_step(optimizer: Optimizer, *_: object) -> None:
    for hooks in [*_ACTIVE_HOOKS]:
        hooks.after_any_step(optimizer)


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
