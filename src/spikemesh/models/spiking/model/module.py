"""A spiking language model with one time step per token. `config.py` has the equations.

There is no attention. Earlier tokens affect later ones only through a state of fixed size, so the model is causal by
construction. The state holds the membrane potentials, the latest inputs of the convolutions, each block's gated
recurrence, and a window of recent tokens, whose logits the copy head raises.

Shapes: B batch, L tokens, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Self, cast

import torch
from torch import Tensor, nn

from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.layers.copy_head import CopyHead
from spikemesh.models.spiking.layers.functional import call_with_recomputation
from spikemesh.models.spiking.model.blocks import Block, Embedding, Head, LayerState
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.file_format import read_model_file, save_weights
from spikemesh.models.spiking.model.state_dict import add_identity, convert_state_dict
from spikemesh.models.spiking.model.weights import ModelWeights
from spikemesh.models.spiking.pretrained import find_model
from spikemesh.utils.files.capacity import require_memory


@dataclass(frozen=True)
class ModelState:
    """The recurrent state that carries a text from one `forward` call to the next. Its size is fixed."""

    last_tokens: Tensor
    """The most recent tokens [history_length, B], padded with the end-of-text token before the start of the text."""
    layers: tuple[LayerState, ...] = ()
    """The state of each block, and then that of the output layer."""

    def detach(self) -> ModelState:
        """Return a copy that is detached from the autograd graph, for truncated backpropagation."""
        return self.with_tensors([values.detach() for values in self.to_tensors()])

    def to_tensors(self) -> list[Tensor]:
        """Return tensors that have the batch as their first axis, and are zero at the start of a text."""
        return [self.last_tokens.T - END_OF_TEXT, *(layer[name] for layer in self.layers for name in sorted(layer))]

    def with_tensors(self, tensors: Sequence[Tensor]) -> ModelState:
        """Invert `to_tensors`, for any batch size. Only the names of the tensors are taken from this state."""
        remaining = iter(tensors)
        last_tokens = next(remaining).T + END_OF_TEXT
        layers = [{name: next(remaining) for name in sorted(layer)} for layer in self.layers]
        return ModelState(last_tokens, tuple(layers))


class SpikingLM(nn.Module):
    """A spiking language model. `config.tokenizer` converts between text and its tokens.

    The constructor leaves the matrices at zero. Use `initialize` or `from_pretrained` to get a usable model.

    `load_state_dict` accepts the state dict of any model with the same config, and the tensors of a float32 model file.
    The matrices are sparse, and `shuffle_seed` chooses which neurons they connect. Weights for other connections or for
    another tokenizer raise `RuntimeError`. The tensors of a dense file do not record their tokenizer, so load such a
    file with `from_pretrained`.

    Under `torch.autocast`, the matrix products run in half precision while the potentials and the residual stream
    stay in float32. Do not convert the model itself to half precision.

    Example:
        >>> import spikemesh, torch
        >>> model = spikemesh.SpikingLM.from_pretrained("storybook")
        >>> tokenizer = model.config.tokenizer
        >>> tokens = [256, *tokenizer.encode("Once upon a")]  # A text starts with the end-of-text token.
        >>> logits, state = model(torch.tensor([tokens]))
        >>> next_bytes = tokenizer.decode([int(logits[0, -1].argmax())])

    Attributes:
        config: The architecture and the tokenizer.
        activation_checkpointing: If set to True, only the residual stream is saved between blocks, and the backward
            pass recomputes the rest. This costs a second forward pass.
    """

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.config = config
        self.embedding = Embedding(config)
        self.blocks = nn.ModuleList(Block(config, index) for index in range(config.num_layers))
        self.head = Head(config)
        self.copy_head = CopyHead(config.copy_length) if config.copy_length else None
        self.activation_checkpointing = False
        self.register_state_dict_post_hook(add_identity)  # type: ignore[no-untyped-call]
        self.register_load_state_dict_pre_hook(convert_state_dict)  # type: ignore[no-untyped-call]

    @classmethod
    def from_pretrained(cls, path: str | Path) -> Self:
        """Load a model onto the CPU, with trainable float32 parameters. Quantized weights are dequantized.

        Args:
            path: A file from `save_pretrained`, `spikemesh export` or `spikemesh merge`, or a folder that holds it as
                `model.safetensors`, or "storybook" for the shipped model. For the folder of a run, use
                `spikemesh.open(folder).load_model()`.

        Raises:
            CheckpointError: If there is no model file at `path`.
            InvalidData: If the file does not contain a spikemesh model.
        """
        return cls.from_weights(read_model_file(find_model(Path(path))))

    def save_pretrained(self, path: str | Path, *, quantize: Literal["int8", "int4"] | None = None) -> Path:
        """Save the config and the trainable parameters in one safetensors file, replacing any old file atomically.

        Args:
            path: The file, if the name ends in .safetensors. Otherwise a folder, which gets `model.safetensors`.
            quantize: Store the weight matrices in 8 or 4 bits instead of float32.

        Returns:
            The path of the file.

        Raises:
            InvalidData: If a weight is not finite.
        """
        return save_weights(Path(path), self.to_weights(), quantize or "float")

    @classmethod
    def from_weights(cls, weights: ModelWeights) -> Self:
        """Build a model with a copy of `weights`. Raise `SpikemeshError` if it would not fit in memory."""
        require_memory(4 * weights.config.layout.num_parameters, "this model")
        model = cls(weights.config)
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                parameter.copy_(torch.tensor(weights.get_floats(name)))
        return model

    def to_weights(self) -> ModelWeights:
        """Return a copy of the parameters as float32 NumPy arrays."""
        return ModelWeights.from_flat(self.config, ParameterVector(self)[:])

    @property
    def device(self) -> torch.device:
        return self.embedding.weight.device

    def initial_state(self, batch_size: int) -> ModelState:
        """Return the state before the first token."""
        last_tokens = torch.full((self.config.history_length, batch_size), END_OF_TEXT, device=self.device)
        layers = [cast("Block", block).initial_state(batch_size) for block in self.blocks]
        return ModelState(last_tokens, (*layers, self.head.initial_state(batch_size)))

    def forward(self, tokens: Tensor, state: ModelState | None = None) -> tuple[Tensor, ModelState]:
        """Predict the next token at every position.

        Args:
            tokens: Tokens as int64 [B, L]. A document starts with the end-of-text token, 256.
            state: The state from the previous call, to continue the same texts. None starts new texts.

        Returns:
            The logits [B, L, V] and the state after the last token.

        Raises:
            ValueError: `tokens` is empty or does not have two axes.
        """
        if tokens.ndim != 2 or tokens.numel() == 0:
            raise ValueError(f"expected non-empty tokens [batch, length], got the shape {[*tokens.shape]}")
        batch_size, length = tokens.shape
        previous = self.initial_state(batch_size) if state is None else state
        context = torch.cat([previous.last_tokens, tokens.T])

        u = self.embedding(tokens.T)
        layers = []
        for block, block_state in zip(self.blocks, previous.layers[:-1], strict=True):
            if self.activation_checkpointing:
                u, block_state = call_with_recomputation(block, u, block_state)
            else:
                u, block_state = block(u, block_state)
            layers.append(block_state)
        logits, head_state = self.head(u, previous.layers[-1])
        if self.copy_head is not None:
            # A new text has nothing to copy before its start, so the padding need not be searched.
            logits = self.copy_head(logits, tokens.T if state is None else context)

        return logits.transpose(0, 1), ModelState(context[length:], (*layers, head_state))
