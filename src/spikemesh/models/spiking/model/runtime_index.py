"""The index that lets the C runtime read a model file without parsing JSON or sampling shuffles.

The index is the first tensor of a compact file. It is a sequence of 32-bit words: the config, the tokenizer, and then
each tensor's offset and each shuffle, in the order in which `runtime/spikemesh.c` loads them. docs/design/model-file.md
specifies it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import get_args

import numpy as np
import numpy.typing as npt

from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.layout import EMBEDDING, Matrix
from spikemesh.models.spiking.model.quantization import SCALE_SUFFIX, StoredShapes, WeightFormat, get_stored_shapes
from spikemesh.swarm.codec import TensorFileLayout
from spikemesh.utils.files.safetensors_header import SHUFFLE_SEED_NAME

INDEX_NAME = "_index"
"""Files list tensors by falling element size and then by name, so this name and the dtype int64 put it first."""
MAGIC = int.from_bytes(b"spik", "little")
VERSION = 3


def get_file_shapes(config: ModelConfig, weight_format: WeightFormat) -> StoredShapes:
    """Return the dtype and shape of every array in a compact file: the weights, the seed and the index."""
    shapes = get_stored_shapes(config.layout, weight_format)
    num_shuffled = sum(entry.num_inputs for entry in _iter_entries(config) if isinstance(entry, Matrix))
    # An offset takes two words, and two words make one int64.
    num_words = len(_build_header(config, weight_format)) + num_shuffled + 2 * len(shapes)
    shapes[INDEX_NAME] = np.dtype(np.int64), ((num_words + 1) // 2,)
    shapes[SHUFFLE_SEED_NAME] = np.dtype(np.int64), ()
    return shapes


def plan_compact_file(
    config: ModelConfig, weight_format: WeightFormat
) -> tuple[TensorFileLayout, npt.NDArray[np.int64]]:
    """Return the layout of a compact file without metadata, and its index. Metadata does not change the index."""
    layout = TensorFileLayout.from_shapes(get_file_shapes(config, weight_format))
    offsets = {name: offset - len(layout.header) for name, offset in layout.offsets.items()}
    return layout, build_index(config, weight_format, offsets)


def build_index(config: ModelConfig, weight_format: WeightFormat, offsets: Mapping[str, int]) -> npt.NDArray[np.int64]:
    """Return the index of a file whose arrays start at `offsets`, which count bytes from the start of the index."""
    words = [_build_header(config, weight_format)]
    for entry in _iter_entries(config):
        if isinstance(entry, Matrix):
            words.append(config.layout.get_permutation(entry).astype("<u4"))
            continue
        names = [name for name in (entry, entry + SCALE_SUFFIX) if name in offsets]
        words.append(np.array([offsets[name] for name in names], "<u8").view("<u4"))
    index = np.concatenate(words)
    return np.pad(index, (0, len(index) % 2)).view("<i8")


def has_same_tokenizer(index: npt.NDArray[np.int64], config: ModelConfig) -> bool:
    """Return whether an untrusted index holds the tokenizer of `config`."""
    header = _build_header(config, "float")
    start = len(header) - 2 * len(config.tokenizer.merges) - 1  # The number of merges precedes two lists of them.
    return np.array_equal(index.ravel().view("<u4")[start : len(header)], header[start:])


def _build_header(config: ModelConfig, weight_format: WeightFormat) -> npt.NDArray[np.uint32]:
    """Return the words of the config and the tokenizer."""
    tokenizer = config.tokenizer
    settings = [
        MAGIC,
        VERSION,
        get_args(WeightFormat).index(weight_format),
        config.vocab_size,
        config.d_embedding,
        config.d_model,
        config.d_ff,
        config.num_layers,
        config.conv_size,
        config.num_groups,
        config.max_event,
        config.gate,
        config.norm,
        config.d_memory,
        config.copy_length,
        len(tokenizer.merges),
    ]
    return np.concatenate([settings, tokenizer.packed_merges, tokenizer.merge_order]).astype("<u4")


def _iter_entries(config: ModelConfig) -> Iterator[str | Matrix]:
    """Yield the name of each tensor. A `Matrix` stands for the shuffle of its inputs."""
    matrices = config.layout.matrices
    yield EMBEDDING
    for index in range(config.num_layers):
        block = f"blocks.{index}"
        yield from (f"{block}.conv.weight", f"{block}.input.leak_logit", f"{block}.input.threshold")
        yield matrices[f"{block}.w_in.weight"]
        yield f"{block}.w_in.weight"
        if config.d_memory:
            yield from (f"{block}.w_memory.weight", f"{block}.memory.bias")
        yield from (f"{block}.hidden.leak_logit", f"{block}.hidden.threshold")
        yield matrices[f"{block}.w_out.weight"]
        yield f"{block}.w_out.weight"
    yield from ("head.conv.weight", "head.input.leak_logit", "head.input.threshold", "head.w_out.weight")
    if config.copy_length:
        yield from (f"copy_head.{name}" for name in ("match_logit", "decay_logit", "gain", "damping"))
