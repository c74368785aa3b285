"""Call any torch module as a language model, and find out its shapes and its memory. `Family` uses these by default.

Shape letters: B is the batch size, L the sequence length and V the vocabulary's size.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef

from spikemesh.errors import ModelMismatch

MODULE_LOCK = threading.RLock()
"""A node trains, screens and scores separate modules in separate threads. But libraries share state between modules:
`snntorch.utils.reset` clears the neurons of all of them, and fails if one is still being built."""

RecurrentState = list[Tensor]
"""What a model carries between sequences. Each tensor has the batch as its first axis, and is zero for a new text."""

DEFAULT_TERM = "extra"
"""The name of a loss term that a module returns without one."""


class Output(NamedTuple):
    """What a model computes for a micro-batch.

    Attributes:
        logits: The predictions [B, L, V].
        state: The state after the last token. Only a recurrent model has one.
        losses: The scalar terms that training adds to the cross-entropy, by name. Each is a mean over the micro-batch.
    """

    logits: Tensor
    state: RecurrentState | None = None
    losses: Mapping[str, Tensor] = {}


Forward = Callable[[Tensor, RecurrentState | None], Output]
"""Runs a model on tokens [B, L], from a state or None."""


def make_forward(module: nn.Module, *, is_recurrent: bool) -> Forward:
    """Adapt a module that follows the conventions of `Family.build`."""

    def forward(tokens: Tensor, state: RecurrentState | None) -> Output:
        with MODULE_LOCK:
            if is_recurrent:
                logits, tensors, *rest = module(tokens, None if state is None else list(state))
                return Output(logits, list(tensors), _name_losses(*rest))
            result = module(tokens)
        if isinstance(result, tuple):
            logits, *rest = result
            return Output(logits, None, _name_losses(*rest))
        return Output(result)

    return forward


def _name_losses(losses: object = None, *unexpected: object) -> dict[str, Tensor]:
    """Return what a module has returned after its logits and its state, as a dictionary of scalars."""
    if losses is None and not unexpected:
        return {}
    named: dict[str, Any] = dict(losses) if isinstance(losses, Mapping) else {DEFAULT_TERM: losses}
    if unexpected or not all(isinstance(term, Tensor) and term.ndim == 0 for term in named.values()):
        raise ModelMismatch(
            "besides its logits, the module may return only its losses: a scalar tensor, or a dictionary of them.",
            hint="Take the mean of each loss. If the module returns a state, set is_recurrent = True in its family.",
        )
    return named


def reset_rows(state: RecurrentState, rows: Tensor) -> RecurrentState:
    """Return a copy of `state` in which the rows of the boolean mask [B] start a new text."""
    return [values.masked_fill(rows.view(-1, *[1] * (values.ndim - 1)), 0) for values in state]


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Create tensors on the CPU from this seed, and restore torch's random state afterward."""
    with torch.random.fork_rng(devices=[]), torch.device("cpu"):
        torch.default_generator.manual_seed(seed)
        yield


@contextmanager
def seeded_step(seed: int, step: int) -> Iterator[None]:
    """Draw a step's random numbers, such as those of dropout, from the seed. Restore torch's random state afterward."""
    # Another thread that builds a module, in order to score it, would draw from the same generator.
    with MODULE_LOCK, torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(int(np.random.SeedSequence([seed, step]).generate_state(1)[0]))
        yield


class _SkipWeights(torch.overrides.TorchFunctionMode):
    """Puts the results of `torch.empty`, with which layers allocate their weights, on the device `meta`.

    Other tensors stay real, because they can outlive their module: in a cache, or in snnTorch's list of all neurons.
    """

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = dict(kwargs or {})
        if func is torch.empty:
            options["device"] = "meta"
        return func(*args, **options)


def build_skeleton(build: Callable[[], nn.Module]) -> nn.Module:
    """Return the module, if possible without allocating its weights."""
    try:
        with _SkipWeights():
            return build()
    except (RuntimeError, TypeError):  # The constructor reads its weights.
        return build()


def find_parameters(build: Callable[[], nn.Module]) -> dict[str, nn.Parameter]:
    """Return the parameters without their values."""
    module = build_skeleton(build)
    return {name: nn.Parameter(values.to("meta"), values.requires_grad) for name, values in module.named_parameters()}


class SavedBytes:
    """Adds up the sizes of the activations that a module saves for the backward pass, without keeping them."""

    def __init__(self, module: nn.Module) -> None:
        self.total = 0
        self._seen = {_identify_storage(values) for values in module.parameters()}

    def count(self, values: Tensor) -> None:
        if values.layout == torch.strided and _identify_storage(values) not in self._seen:
            self._seen.add(_identify_storage(values))
            self.total += values.untyped_storage().nbytes()

    def run(self, forward: Forward, seq_len: int) -> None:
        """Count what one sequence saves."""
        with torch.enable_grad(), torch.autograd.graph.saved_tensors_hooks(self.count, lambda saved: saved):
            forward(torch.zeros(1, seq_len, dtype=torch.int64), None)


def _identify_storage(values: Tensor) -> object:
    # Unlike an address, a weak reference is not reused for another tensor.
    return StorageWeakRef(values.untyped_storage())  # type: ignore[no-untyped-call]


def count_saved_bytes(module: nn.Module, forward: Forward, seq_len: int) -> int:
    """Return the size of the activations that one sequence saves for the backward pass."""
    saved = SavedBytes(module)
    saved.run(forward, seq_len)
    return saved.total
