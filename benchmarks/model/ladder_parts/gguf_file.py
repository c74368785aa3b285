"""Write a transformer as a GGUF file of the architecture `qwen3`, and read its rounded weights back.

That architecture is Llama's with a norm of the queries and keys.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import gguf
import torch
from gguf import GGMLQuantizationType as GGMLType
from torch import Tensor

from benchmarks.model.support.baselines import ROPE_BASE, Shape, Transformer

EMBEDDING = "token_embd.weight"
"""It keeps 8 bits in a 4-bit file, because that costs no time. The output layer would be slower with 8 bits."""


class _Source(NamedTuple):
    """A tensor of the file is `parameter[rows]`."""

    name: str
    parameter: Tensor
    rows: slice = slice(None)


def write_gguf(path: Path, model: Transformer, ggml_type: GGMLType, *, context_length: int) -> None:
    """Write `model` with its matrices in `ggml_type`. The file has no tokenizer."""
    shape = model.shape
    writer = gguf.GGUFWriter(path, "qwen3")
    writer.add_tokenizer_model("none")
    writer.add_vocab_size(shape.vocab_size)
    writer.add_context_length(context_length)
    writer.add_embedding_length(shape.width)
    writer.add_feed_forward_length(shape.hidden)
    writer.add_block_count(shape.num_layers)
    writer.add_head_count(shape.num_heads)
    writer.add_rope_freq_base(ROPE_BASE)
    writer.add_layer_norm_rms_eps(torch.finfo(torch.float32).eps)  # the default of nn.RMSNorm
    for source in _iter_sources(model):
        tensor_type = _choose_type(source, ggml_type)
        values = source.parameter.detach()[source.rows].numpy()
        writer.add_tensor(source.name, gguf.quantize(values, tensor_type), raw_dtype=tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


@torch.no_grad()
def read_gguf(path: Path, shape: Shape) -> Transformer:
    """Return the transformer in a file of `write_gguf`, with dequantized weights."""
    model = Transformer(shape)
    tensors = {tensor.name: tensor for tensor in gguf.GGUFReader(path).tensors}
    for source in _iter_sources(model):
        tensor = tensors[source.name]
        source.parameter[source.rows] = torch.tensor(gguf.dequantize(tensor.data, tensor.tensor_type))
    return model


def _choose_type(source: _Source, ggml_type: GGMLType) -> GGMLType:
    if source.parameter.ndim == 1:
        return GGMLType.F32
    if source.name == EMBEDDING and ggml_type is GGMLType.Q4_0:
        return GGMLType.Q8_0
    return ggml_type


def _iter_sources(model: Transformer) -> Iterator[_Source]:
    shape = model.shape
    yield _Source(EMBEDDING, model.embedding.weight)
    for index, layer in enumerate(model.layers):
        yield _Source(f"blk.{index}.attn_norm.weight", layer.attention_norm.weight)
        yield _Source(f"blk.{index}.attn_qkv.weight", layer.qkv.weight)
        yield _Source(f"blk.{index}.attn_q_norm.weight", layer.query_norm.weight)
        yield _Source(f"blk.{index}.attn_k_norm.weight", layer.key_norm.weight)
        yield _Source(f"blk.{index}.attn_output.weight", layer.out.weight)
        yield _Source(f"blk.{index}.ffn_norm.weight", layer.mlp_norm.weight)
        yield _Source(f"blk.{index}.ffn_up.weight", layer.up.weight, slice(shape.hidden))
        yield _Source(f"blk.{index}.ffn_gate.weight", layer.up.weight, slice(shape.hidden, None))
        yield _Source(f"blk.{index}.ffn_down.weight", layer.down.weight)
    yield _Source("output_norm.weight", model.norm.weight)
    yield _Source("output.weight", model.head.weight)
