"""Read the weights of a user's own module from a checkpoint, for `spikemesh init --model FILE --from CHECKPOINT`.

The rules are those of a strict `load_state_dict`, but the state dict may be nested in the checkpoint, and only one
tensor is in memory at a time. There is no lenient mode, because a run cannot be corrected once others have joined.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import takewhile
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from spikemesh.checkpoint.elements import upcast
from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.checkpoint.io.tiles import iter_tiles
from spikemesh.errors import ModelMismatch
from spikemesh.kernels import ALL_DTYPES
from spikemesh.lm.create import NamedTensors
from spikemesh.lm.family import Family, build_module
from spikemesh.lm.registry import explain_errors
from spikemesh.notices import Code, Notice

if TYPE_CHECKING:
    from torch import nn

WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
"""torch's wrappers insert these into the names of whichever submodules they wrap."""
TILE_ELEMENTS = 1 << 22
MAX_NAMES_SHOWN = 8
RELATIVE_ROUNDING = {"BF16": 2**-7, "F16": 2**-10}
"""A buffer may differ this much after a cast to half precision."""


def read_weights(
    checkpoint: Checkpoint, family: Family, key: str | None, on_notice: Callable[[Notice], None]
) -> NamedTensors:
    """Check that a checkpoint fits the family's module, and return its parameters. They are read on demand.

    Args:
        checkpoint: It must stay open until the parameters have been read.
        family: The model, with its final options.
        key: The entry of the checkpoint that holds the state dict, such as "ema". None finds it by the tensors' names.
        on_notice: Learns which entry is used, and which are left out.

    Raises:
        ModelMismatch: If any tensors do not fit. The message names them.
    """
    module = _build_without_weights(family)
    aliases = _list_aliases(module)
    stored = {WRAPPERS.sub("", name): tensor for name, tensor in checkpoint.tensors.items()}
    prefix = _find_prefix(stored, aliases, key)
    state = {name.removeprefix(prefix): tensor for name, tensor in stored.items() if name.startswith(prefix)}
    copies = {name: [state.pop(alias) for alias in names if alias in state] for name, names in aliases.items()}

    problems: dict[str, list[str]] = defaultdict(list)
    for name, values in module.named_parameters():
        if not copies[name]:
            problems["missing in the checkpoint"].append(name)
        elif misfit := _describe_misfit(copies[name], tuple(values.shape)):
            problems["of another shape or type"].append(f"{name} ({misfit})")
        elif not all(_are_equal(copies[name][0], other) for other in copies[name][1:]):
            problems["tied in the module, but different in the checkpoint"].append(" and ".join(aliases[name]))
    hint = "Set the options that the checkpoint was trained with (--set model.NAME=VALUE)."
    for name, buffer in module.named_buffers(remove_duplicate=False):
        tensor = state.pop(WRAPPERS.sub("", name), None)
        if tensor is not None and not _matches_buffer(tensor, buffer.detach().double().numpy()):
            problems["buffers with other values than the module gives them"].append(name)
            hint = "Nodes share only parameters, so make such a buffer an nn.Parameter with requires_grad=False."
    if state:
        problems["not used by the module"] = list(state)
    if problems:
        lines = "".join(f"\n  {problem}: {_list_names(names)}" for problem, names in problems.items())
        raise ModelMismatch(
            f"the tensors of {checkpoint.path} do not fit the module of {family.name}:{lines}", hint=hint
        )

    text = f"the run starts from the tensors {prefix}* of {checkpoint.path}"
    if others := {_find_entry(name, prefix) for name in stored if not name.startswith(prefix)}:
        text += f", and leaves out {_list_names(sorted(others))}"
    on_notice(Notice.info(Code.CHECKPOINT_MATCHED, text, prefix=prefix))
    return ((name, _read_floats(tensors[0])) for name, tensors in copies.items())


def _build_without_weights(family: Family) -> nn.Module:
    from spikemesh.lm.train.modules import build_skeleton

    with explain_errors(family.name):
        module = build_skeleton(family.build)
        lacks_buffers = any(buffer.is_meta for buffer in module.buffers())
        return build_module(family) if lacks_buffers else module


def _list_aliases(module: nn.Module) -> dict[str, list[str]]:
    """Return all names of each parameter, by its first one. A tied parameter has several."""
    first_names = {values: name for name, values in module.named_parameters()}
    aliases = defaultdict(list)
    for name, values in module.named_parameters(remove_duplicate=False):
        aliases[first_names[values]].append(WRAPPERS.sub("", name))
    return aliases


def _find_prefix(stored: Collection[str], aliases: Mapping[str, list[str]], key: str | None) -> str:
    """Return the prefix under which the checkpoint has the most parameters, such as `model.module.`."""
    start = "" if key is None else WRAPPERS.sub("", f"{key.removesuffix('.')}.")
    if not any(name.startswith(start) for name in stored) and key is not None:
        entries = sorted({_find_entry(name, start) for name in stored})
        raise ModelMismatch(f"the checkpoint has no entry {key!r}, but only {_list_names(entries)}.")
    parameters = {alias: name for name, names in aliases.items() for alias in names}
    matches = {
        (prefix, parameters[rest])
        for name in stored
        for prefix, rest in _iter_splits(name)
        if prefix.startswith(start) and rest in parameters
    }
    counts = Counter(prefix for prefix, _ in matches)
    most = max(counts.values(), default=0)
    best = sorted(prefix for prefix, count in counts.items() if count == most)
    if len(best) > 1 and start not in best:
        entries = [prefix.removesuffix(".") for prefix in best]
        hint = "Choose one (--from-key)."
        raise ModelMismatch(f"the checkpoint has several sets of weights: {_list_names(entries)}.", hint=hint)
    return best[0] if best else start


def _iter_splits(name: str) -> Iterator[tuple[str, str]]:
    """Yield ("", "a.b") and ("a.", "b") for "a.b"."""
    yield "", name
    for dot in re.finditer(r"\.", name):
        yield name[: dot.end()], name[dot.end() :]


def _find_entry(name: str, prefix: str) -> str:
    """Shorten a name to where it departs from `prefix`, such as `optimizer.state.0.exp_avg` to `optimizer`."""
    num_shared = len(list(takewhile(lambda split: prefix.startswith(split[0]), _iter_splits(name))))
    return ".".join(name.split(".")[:num_shared])


def _list_names(names: list[str]) -> str:
    shown = ", ".join(f"{name:.200}" for name in names[:MAX_NAMES_SHOWN])
    return shown if len(names) <= MAX_NAMES_SHOWN else f"{shown} and {len(names) - MAX_NAMES_SHOWN:,} more"


def _describe_misfit(tensors: list[Tensor], shape: tuple[int, ...]) -> str | None:
    for tensor in tensors:
        if tensor.shape != shape or tensor.dtype.kind != "float":
            return f"{tensor.describe()} in the checkpoint, floats {list(shape)} in the module"
    return None


def _are_equal(tensor: Tensor, other: Tensor) -> bool:
    pairs = zip(_iter_floats(tensor), _iter_floats(other), strict=True)
    return all(np.array_equal(left, right, equal_nan=True) for left, right in pairs)


def _matches_buffer(tensor: Tensor, built: npt.NDArray[np.float64]) -> bool:
    """Each node builds its own buffers, so a run could not keep other values."""
    rounding = RELATIVE_ROUNDING.get(tensor.dtype.name, 1e-5)
    return tensor.shape == built.shape and np.allclose(_read_floats(tensor), built, rtol=rounding, atol=1e-6)


def _read_floats(tensor: Tensor) -> npt.NDArray[np.float32]:
    values = np.empty(tensor.num_elements, np.float32)
    start = 0
    for tile in _iter_floats(tensor):
        values[start : start + len(tile)] = tile
        start += len(tile)
    return values.reshape(tensor.shape)


def _iter_floats(tensor: Tensor) -> Iterator[npt.NDArray[np.float32]]:
    size = tensor.dtype.size_bytes
    for tile in iter_tiles(tensor.num_elements, TILE_ELEMENTS):
        data = np.empty(tile.count * size, np.uint8)
        tensor.read(tile.start * size, data.data)
        if tensor.dtype.numpy:
            yield data.view(tensor.dtype.numpy).astype(np.float32)
        else:
            yield upcast(data, tensor.dtype, ALL_DTYPES["F32"]).view(np.float32)
