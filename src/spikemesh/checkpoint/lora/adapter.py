"""Open a LoRA adapter in PEFT's format and classify its tensors.

LoRA (Hu et al., 2021) changes a weight matrix of shape [out, in] by adding `scale * B @ A`, where the factor A has
shape [r, in], the factor B has shape [out, r], and r is the rank. The *base* is the model that the adapter applies to.

An adapter can also contain *fully trained* tensors, which replace the base's tensors instead of adding to them. The
adapter's config lists the modules with such tensors in `modules_to_save`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import msgspec
import numpy as np
from blake3 import blake3

from spikemesh.checkpoint.hf.auxiliary_files import AuxFolder, scan_folder
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.checkpoint.lora.config import CONFIG_NAME, AdapterConfig, read_config
from spikemesh.errors import CheckpointError, InvalidData
from spikemesh.files.hub import resolve_model_path
from spikemesh.files.os_errors import os_errors
from spikemesh.kernels import FloatArray, upcast

WEIGHT_NAMES = ("adapter_model.safetensors", "adapter_model.bin")
PEFT_PREFIX = "base_model.model."
FACTOR_NAME = re.compile(r"(?P<module>.+)\.lora_(?P<kind>embedding_)?(?P<side>[AB])(\.default)?(\.weight)?")
FULLY_TRAINED_NAME = re.compile(r"(?P<module>.+?)(\.modules_to_save)?(\.default)?\.(?P<parameter>[^.]+)")
BASE_LAYER_NAME = re.compile(r"(?P<module>.+)\.base_layer(\.weight)?")
"""Matches the unchanged copy of a base embedding that PEFT saves when LoRA targets that embedding."""
PEFT_WRAPPER = re.compile(r"\.(base_layer|original_module|modules_to_save|lora_\w+)\b")
"""Matches the parts of a tensor name that come from PEFT's wrapper modules, not from the model itself."""
MAX_LISTED = 5


@dataclass(frozen=True, kw_only=True)
class FactorPair:
    """The factors A [r, in] and B [out, r]. The adapter adds `scale * B @ A` to the base tensor named `target`."""

    target: str
    a: Tensor
    b: Tensor
    scale: float
    kind: Literal["linear", "embedding"] = "linear"

    @property
    def rank(self) -> int:
        return self.a.shape[0]

    def is_transposed(self, shape: tuple[int, ...], *, fan_in_fan_out: bool) -> bool | None:
        """Return True if a base tensor of this shape is stored as [in, out], and False if it is stored as [out, in].

        Return None if the factors fit neither layout. A square shape fits both, so PEFT's config flag `fan_in_fan_out`
        decides in that case.
        """
        out_in, in_out = (self.b.shape[0], self.a.shape[1]), (self.a.shape[1], self.b.shape[0])
        if self.kind == "embedding":
            return True if shape == in_out else None
        if out_in == in_out == shape:
            return fan_in_fan_out
        return {out_in: False, in_out: True}.get((shape[0], shape[1])) if len(shape) == 2 else None


@dataclass(frozen=True, kw_only=True)
class Adapter:
    """An opened LoRA adapter. Call `close` when done."""

    path: Path
    checkpoint: Checkpoint
    config: AdapterConfig
    config_text: bytes
    pairs: Mapping[str, FactorPair] = field(default_factory=dict)
    """The LoRA factors, by the name of the base tensor that they change."""
    fully_trained: Mapping[str, Tensor] = field(default_factory=dict)
    """The fully trained tensors, by the name of the base tensor that they replace."""
    base_copies: Mapping[str, Tensor] = field(default_factory=dict)
    """Unchanged copies of base tensors, by their name in the base. PEFT saves them for embeddings that use LoRA."""

    @property
    def config_hash(self) -> str:
        """A hash of the config values that affect the merge.

        Two adapters are the same if both this hash and the hash of their tensors are equal.
        """
        scales = [[pair.target, pair.scale.hex(), self.config.fan_in_fan_out] for _, pair in sorted(self.pairs.items())]
        return blake3(msgspec.json.encode([scales, sorted(self.fully_trained)])).hexdigest()

    @property
    def targets(self) -> Iterator[str]:
        """The names of all tensors that the adapter changes or adds."""
        yield from self.pairs
        yield from self.fully_trained

    @property
    def aux_files(self) -> AuxFolder:
        """The config, the tokenizer and all other files in the adapter's folder, except the weight file."""
        return scan_folder(self.path, [file.path.name for file in self.checkpoint.files])

    def close(self) -> None:
        self.checkpoint.close()


def is_adapter(path: Path) -> bool:
    """Return whether `path` is an adapter folder, or the weight file in one."""
    path = resolve_model_path(path)
    folder = path.parent if path.name in WEIGHT_NAMES else path
    with os_errors("opening", path):
        return (folder / CONFIG_NAME).is_file()


def open_adapter(path: Path, stack: ExitStack | None = None) -> Adapter:
    """Open an adapter from its folder or its weight file.

    Args:
        stack: If given, the adapter is closed when this `ExitStack` exits.

    Raises:
        CheckpointError: If the adapter cannot be merged exactly.
        InvalidData: If its files are corrupt or malicious.
    """
    path = resolve_model_path(path)
    folder = path.parent if path.name in WEIGHT_NAMES else path
    config, text = read_config(folder)
    weights = next((folder / name for name in WEIGHT_NAMES if (folder / name).is_file()), None)
    if weights is None:
        raise CheckpointError(f"{folder} has {CONFIG_NAME} but no {WEIGHT_NAMES[0]}. Download or copy it again.")
    with ExitStack() as cleanup:
        checkpoint = open_checkpoint(weights)
        cleanup.callback(checkpoint.close)
        adapter = build_adapter(folder, checkpoint, config, text)
        cleanup.pop_all()
    if stack is not None:
        stack.callback(adapter.close)
    return adapter


def build_adapter(path: Path, checkpoint: Checkpoint, config: AdapterConfig, text: bytes) -> Adapter:
    """Classify each tensor as a LoRA factor, a fully trained tensor or an unchanged copy of a base tensor.

    A tensor of any other kind raises `CheckpointError`. `text` is the raw contents of the config file.
    """
    factors: dict[tuple[str, str], dict[str, Tensor]] = {}
    fully_trained: dict[str, Tensor] = {}
    base_copies: dict[str, Tensor] = {}
    unknown: list[str] = []
    for name, tensor in checkpoint.tensors.items():
        short_name = name.removeprefix(PEFT_PREFIX)
        if (factor := FACTOR_NAME.fullmatch(short_name)) is not None:
            key = (factor["module"], "embedding" if factor["kind"] else "linear")
            if factors.setdefault(key, {}).setdefault(factor["side"], tensor) is not tensor:
                raise InvalidData(f"{path} has two {factor['side']} factors for {factor['module'][:200]!r}.")
        elif (match := FULLY_TRAINED_NAME.fullmatch(short_name)) is not None and is_fully_trained(
            match["module"], config
        ):
            fully_trained[f"{match['module']}.{match['parameter']}"] = tensor
        elif (base_layer := BASE_LAYER_NAME.fullmatch(short_name)) is not None:
            base_copies[f"{base_layer['module']}.weight"] = tensor
        else:
            unknown.append(name)
    if unknown or checkpoint.ignored:
        names = ", ".join(repr(name[:200]) for name in (*unknown, *checkpoint.ignored)[:MAX_LISTED])
        raise CheckpointError(
            f"{path} has tensors that are not LoRA factors: {names}. Ignoring them would change the result. Merge this "
            "adapter with PEFT's merge_and_unload."
        )
    pairs = [_build_pair(path, module, kind, sides, config) for (module, kind), sides in sorted(factors.items())]
    if not pairs and not fully_trained:
        raise CheckpointError(f"{path} has no LoRA factors (lora_A and lora_B).")
    return Adapter(
        path=path,
        checkpoint=checkpoint,
        config=config,
        config_text=text,
        pairs={pair.target: pair for pair in pairs},
        fully_trained=dict(sorted(fully_trained.items())),
        base_copies=base_copies,
    )


def is_fully_trained(module: str, config: AdapterConfig) -> bool:
    """Return whether a module, or one of its parents, is listed in `modules_to_save`.

    Names are matched by suffix, as in PEFT, so `classifier` also matches `pre_classifier`.
    """
    return any(f"{name}." in f"{module}." for name in config.modules_to_save) and not PEFT_WRAPPER.search(module)


def _build_pair(path: Path, module: str, kind: str, sides: Mapping[str, Tensor], config: AdapterConfig) -> FactorPair:
    if set(sides) != {"A", "B"}:
        raise InvalidData(f"{path} has only one of the two factors of {module[:200]!r}. Download or copy it again.")
    a, b, rank = sides["A"], sides["B"], config.get_rank(module)
    for tensor in (a, b):
        if tensor.dtype.kind != "float" or len(tensor.shape) != 2:
            raise CheckpointError(
                f"{path}: expected {tensor.name[:200]!r} to be a float matrix, got {tensor.describe()}. Only linear "
                "layers and embeddings can be merged exactly; use PEFT's merge_and_unload for others."
            )
    if (a.shape[0], b.shape[1]) != (rank, rank):
        raise InvalidData(
            f"{path}: {CONFIG_NAME} specifies rank {rank} for {module[:200]!r}, but its factors are {a.describe()} and "
            f"{b.describe()}. The scale depends on the rank, so correct the config."
        )
    target, scale = f"{module}.weight", config.get_scale(module)
    return FactorPair(target=target, a=a, b=b, scale=scale, kind="embedding" if kind == "embedding" else "linear")


def read_matrix(tensor: Tensor, path: Path) -> FloatArray:
    """Read a tensor exactly, as float64 if it is F64 and otherwise as float32. Reject NaN and infinity."""
    raw = np.empty(tensor.size_bytes, np.uint8)
    tensor.read(0, raw.data)
    values = upcast(raw, tensor.dtype).reshape(tensor.shape)
    if not np.isfinite(values).all():
        raise InvalidData(f"{path} has NaN or infinity in tensor {tensor.name[:200]!r}, so it cannot be merged.")
    return values
