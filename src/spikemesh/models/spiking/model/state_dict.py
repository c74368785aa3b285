"""The state dict hooks of `SpikingLM`, which keep weights from being loaded into the wrong connections or tokens.

The model stores only the nonzero blocks of its sparse matrices. The blocks have the same shape for every
`shuffle_seed`, but connect different neurons. A state dict therefore holds the seed as a scalar, and loading checks it.
A dense matrix needs no seed, because the positions of its nonzero weights say which neurons are connected.

Likewise, the rows of an embedding stand for other tokens under another tokenizer, so a state dict holds a hash of it.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.layout import ModelLayout
from spikemesh.models.spiking.model.quantization import SCALE_SUFFIX
from spikemesh.models.spiking.model.runtime_index import INDEX_NAME, has_same_tokenizer
from spikemesh.models.spiking.model.weights import compact_tensor
from spikemesh.utils.files.safetensors_header import SHUFFLE_SEED_NAME, TOKENIZER_HASH_NAME


def add_identity(model: Any, state_dict: dict[str, Any], prefix: str, _metadata: object) -> None:
    """The `state_dict` hook. Record which connections and which tokenizer the weights belong to."""
    state_dict[prefix + SHUFFLE_SEED_NAME] = torch.tensor(model.config.shuffle_seed)
    state_dict[prefix + TOKENIZER_HASH_NAME] = torch.tensor(model.config.tokenizer.hash)


def convert_state_dict(
    model: Any,
    state_dict: dict[str, Any],
    prefix: str,
    _metadata: object,
    _strict: bool,
    missing_keys: list[str],
    *_: object,
) -> None:
    """The `load_state_dict` hook. Check the tokenizer and the seed of blocks, and convert dense matrices to blocks.

    A tensor that has neither form is left for PyTorch to report.

    Raises:
        RuntimeError: If the weights are quantized or belong to other synapses or tokens. The model is then unchanged.
    """
    layout: ModelLayout = model.config.layout
    if any(prefix + name + SCALE_SUFFIX in state_dict for name in layout.tensor_shapes):
        raise RuntimeError("cannot load quantized tensors into a state dict. Use SpikingLM.from_pretrained(path).")
    tokenizer_hash = state_dict.pop(prefix + TOKENIZER_HASH_NAME, None)
    index = state_dict.pop(prefix + INDEX_NAME, None)
    _require_same_tokenizer(model.config, tokenizer_hash, index)
    seed = state_dict.pop(prefix + SHUFFLE_SEED_NAME, None)
    has_blocks = False
    for name in layout.matrices:
        values = state_dict.get(prefix + name)
        if not isinstance(values, Tensor) or values.is_meta:
            continue
        if values.shape == layout.tensor_shapes[name]:
            state_dict[prefix + name] = _extract_blocks(layout, name, values)
        elif values.shape == layout.compact_shapes[name]:
            has_blocks = True
    if has_blocks and seed is None:
        missing_keys.append(prefix + SHUFFLE_SEED_NAME)
    elif has_blocks and int(seed) != layout.shuffle_seed:
        raise RuntimeError(
            f"the state dict is for shuffle_seed={int(seed)}, but this model has shuffle_seed={layout.shuffle_seed}, "
            "so the weights belong to other synapses. Build the model from the config of the state dict."
        )


def _require_same_tokenizer(config: ModelConfig, tokenizer_hash: Tensor | None, index: Tensor | None) -> None:
    """Check the hash in a state dict, or the runtime's index in the tensors of a compact file. Others have neither."""
    if tokenizer_hash is not None and not tokenizer_hash.is_meta:
        is_same = tokenizer_hash.tolist() == list(config.tokenizer.hash)
    elif index is not None and index.dtype == torch.int64:
        is_same = has_same_tokenizer(index.cpu().numpy(), config)
    else:
        return
    if not is_same:
        raise RuntimeError(
            "the state dict is for another tokenizer than this model's, so its weights belong to other tokens. "
            "Build the model from the config of the state dict, or use SpikingLM.from_pretrained(path)."
        )


def _extract_blocks(layout: ModelLayout, name: str, dense: Tensor) -> Tensor:
    blocks = compact_tensor(layout, name, dense.detach().to("cpu", torch.float32).numpy())
    if blocks is None:
        raise RuntimeError(
            f"{name} has nonzero weights where this model has no synapse. It comes from a model with another "
            "shuffle_seed or density, or from a merge of such models. Use SpikingLM.from_pretrained(path)."
        )
    return torch.from_numpy(blocks).to(dense)
