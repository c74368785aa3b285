"""Activation checkpointing (Chen et al. 2016) for any module with repeated blocks.

The forward pass keeps only the inputs of each block, and the backward pass runs the block again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from spikemesh.lm.train.modules import MODULE_LOCK, Forward, Output, RecurrentState, SavedBytes
from spikemesh.lm.train.pass_memory import Activations

Attributes = list[tuple[dict[str, Any], dict[str, Any]]]
"""The dictionaries in which modules keep their attributes, each with a shallow copy."""


def find_blocks(module: nn.Module) -> list[nn.Module]:
    """Return the outermost submodules that have layers of their own, and a sibling of the same class."""
    class_counts = Counter(type(child) for child in module.children())
    blocks = []
    for child in module.children():
        is_callable = not isinstance(child, nn.ModuleList | nn.ModuleDict)
        if class_counts[type(child)] > 1 and is_callable and any(True for _ in child.children()):
            blocks.append(child)
        else:
            blocks += find_blocks(child)
    return list(dict.fromkeys(blocks))  # A shared block has several parents.


def with_checkpointing(forward: Forward, module: nn.Module) -> Forward:
    """Return a function like `forward`, in which the blocks of `module` save nothing but their inputs."""
    blocks = find_blocks(module)

    def run(tokens: torch.Tensor, state: RecurrentState | None) -> Output:
        with wrap_blocks(blocks, _run_block):
            return forward(tokens, state)

    return run


def count_activations(module: nn.Module, forward: Forward, seq_len: int) -> Activations:
    """Run one sequence, and count its activations both with and without checkpointing."""
    saved = SavedBytes(module)
    block_sizes = []
    input_sizes: list[int] = []

    def measure(block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        input_sizes.extend(value.nbytes for value in args if isinstance(value, torch.Tensor))
        before = saved.total
        result = forward(*args, **kwargs)
        block_sizes.append(saved.total - before)
        return result

    with wrap_blocks(find_blocks(module), measure):
        saved.run(forward, seq_len)
    if not block_sizes:
        return Activations(saved.total, None)
    outside_bytes = saved.total - sum(block_sizes)
    # The backward pass holds the activations of one block, and about as much for their gradients.
    return Activations(saved.total, outside_bytes + sum(input_sizes) + 2 * max(block_sizes))


@contextmanager
def wrap_blocks(blocks: Sequence[nn.Module], wrapper: Callable[..., Any]) -> Iterator[None]:
    """Within this context, each block computes `wrapper(block, its forward method, *args, **kwargs)`.

    Unlike torch's wrapper modules, this leaves the names of the parameters alone, and can be undone.
    """
    own_methods = {block: vars(block).get("forward") for block in blocks}
    for block in blocks:
        block.forward = partial(wrapper, block, block.forward)
    try:
        yield
    finally:
        for block, method in own_methods.items():
            del block.forward
            if method is not None:
                block.forward = method


def _run_block(block: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    before = _copy_attributes(block)

    def make_contexts() -> tuple[AbstractContextManager[None], AbstractContextManager[None]]:
        return nullcontext(), _rewind(block, before)

    result = checkpoint(forward, *args, use_reentrant=False, context_fn=make_contexts, **kwargs)
    # Autocast would keep a 16-bit copy of all weights until the forward pass ends. Without its cache, a layer in a loop
    # over time would make a copy for each token.
    torch.clear_autocast_cache()
    return result


@contextmanager
def _rewind(block: nn.Module, before: Attributes) -> Iterator[None]:
    """Give a block the attributes of its first run while it runs again, and then undo whatever it has set.

    The neurons of snnTorch and SpikingJelly keep their potentials in attributes. The second run must start from the
    same ones. Those that it leaves behind would keep all of its activations in memory.
    """
    with MODULE_LOCK:
        current = _copy_attributes(block)
        _restore_attributes(before)
        try:
            yield
        finally:
            _restore_attributes(current)


@contextmanager
def keeping_state(module: nn.Module) -> Iterator[None]:
    """Undo what the module does to its attributes and its buffers within this context."""
    attributes = _copy_attributes(module)
    buffers = {values: values.clone() for values in module.buffers()}
    try:
        yield
    finally:
        _restore_attributes(attributes)
        for values, saved in buffers.items():
            values.detach().copy_(saved)


def _copy_attributes(block: nn.Module) -> Attributes:
    dictionaries = []
    for layer in block.modules():
        dictionaries.append(vars(layer))
        dictionaries += [value for value in vars(layer).values() if type(value) is dict]  # such as the buffers
    return [(dictionary, dictionary.copy()) for dictionary in dictionaries]


def _restore_attributes(attributes: Attributes) -> None:
    for dictionary, copy in attributes:
        dictionary.clear()
        dictionary.update(copy)
