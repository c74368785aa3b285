"""The PyTorch implementation of a model `Graph`: a byte-level spiking language model with one time step per token.

There is no attention. Earlier tokens affect later ones only through a state of fixed size, so the model is causal by
construction. The state consists of:

- The membrane potentials.
- The fast weights, if the model has any.
- A window of recent bytes, which the embeddings and the copy head read. In attribute and tensor names, the copy head is
  called `recall`.

Shapes: B batch, L tokens, D model width, N neurons in a population. Internal activations have the axes [L, B, N], but
their order in memory depends on the kernels in use (see `layers.memory_format`).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.errors import InvalidData
from spikemesh.lm.layers import LIF, BlockSparseLinear, LeakyReadout, Shuffle
from spikemesh.lm.layers.compiled import InputCurrents, has_kernels
from spikemesh.lm.layers.copy_head import CopyHead
from spikemesh.lm.layers.fast_weights import fast_weights, initial_state
from spikemesh.lm.layers.memory_format import to_time_major
from spikemesh.lm.model.config import ModelConfig
from spikemesh.lm.model.file_format import read_model_file, save_weights
from spikemesh.lm.model.graph import READOUT, STREAM, VOCAB_SIZE, Graph, Population, Projection
from spikemesh.lm.model.state_dict import add_shuffle_seed, convert_state_dict
from spikemesh.lm.model.weights import ModelWeights
from spikemesh.utils.coordinates import Vector, is_finite
from spikemesh.utils.files.capacity import require_memory


@dataclass(frozen=True)
class ModelState:
    """The recurrent state that carries a text from one `forward` call to the next. Its size is fixed."""

    last_tokens: Tensor
    """The most recent tokens [history_length, B], padded with -1 before the start of the text."""
    potentials: Mapping[str, Tensor]
    """Membrane potentials [B, N] of each population and of the readout."""
    fast_weights: Mapping[str, Tensor]
    """The memory of each population with fast weights. See `layers.fast_weights`."""
    num_generated: int = 0
    """How many of the latest tokens the model generated itself. The copy head avoids copying from these tokens.

    The caller sets this count before each `forward` call. It must already cover the tokens passed to that call.
    """

    def reset_rows(self, rows: Tensor) -> ModelState:
        """Return a copy in which the batch rows selected by the boolean mask `rows` [B] have their initial state."""

        def reset(tensors: list[Tensor], batch_axis: int) -> Tensor:
            (values,) = tensors
            fill = -1 if values is self.last_tokens else 0
            return values.masked_fill(rows.view(-1, *[1] * (values.ndim - batch_axis - 1)), fill)

        return _combine_states([self], reset)

    def select_rows(self, rows: slice) -> ModelState:
        """Return the state of some rows of the batch."""
        return _combine_states([self], lambda tensors, axis: tensors[0][(slice(None),) * axis + (rows,)])

    @staticmethod
    def concat(states: Sequence[ModelState]) -> ModelState:
        """Join the states of several batches into the state of one batch. This inverts `select_rows`."""
        return _combine_states(states, torch.cat)

    def detach(self) -> ModelState:
        """Return a copy that is detached from the autograd graph, for truncated backpropagation."""
        return _combine_states([self], lambda tensors, _: tensors[0].detach())


def _combine_states(states: Sequence[ModelState], combine: Callable[[list[Tensor], int], Tensor]) -> ModelState:
    """Build a state by calling `combine(tensors, batch axis)` on the corresponding tensors of `states`."""
    first = states[0]
    return ModelState(
        combine([state.last_tokens for state in states], 1),
        {name: combine([state.potentials[name] for state in states], 0) for name in first.potentials},
        {name: combine([state.fast_weights[name] for state in states], 0) for name in first.fast_weights},
    )


@dataclass(frozen=True)
class _Activations:
    """What one block of the model passes to the next."""

    currents: Mapping[str, Tensor]
    """The residual stream, and any other currents that no population has read yet."""
    spikes: Mapping[str, Tensor]
    """The outputs of the populations that later projections read."""
    state: ModelState
    """The state after the last token for the blocks that have run, and before the first token for the others."""


class SpikingLM(nn.Module):
    """A spiking language model over bytes.

    The constructor leaves the weights at zero. Use `initialize` or `from_pretrained` to get a usable model.

    `load_state_dict` accepts the state dict of any model with the same config, and the tensors of a float32 model file.
    It raises `RuntimeError` for weights that belong to other synapses, such as those of another `shuffle_seed`.

    Under `torch.autocast`, the matrix products run in half precision while the potentials and the residual stream
    stay in float32. Do not convert the model itself to half precision.

    Attributes:
        activation_checkpointing: If set to True, the backward pass recomputes each block's activations. This roughly
            halves the memory for activations, and costs a second forward pass.
    """

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.config = config
        self.graph = config.graph
        self.embedding = nn.Parameter(torch.zeros(VOCAB_SIZE, self.graph.d_model))
        # The kernel of a causal convolution over the embeddings. Do not rename it: its name seeds its initial weights.
        self.delay_mix = nn.Parameter(torch.zeros(self.graph.conv_size, self.graph.d_model))
        self._blocks = _split_into_blocks(self.graph.parts)
        self.activation_checkpointing = False
        for part in self.graph.parts:
            if isinstance(part, Population):
                neurons = LIF(part.size, beta=part.beta, surrogate_slope=part.surrogate_slope, bursts=part.bursts)
                neurons.shuffle = Shuffle(part.size, seed=self.graph.shuffle_seed, name=part.name)
                self._register(part.name, neurons)
            else:
                self._register(part.name, _make_block_layer(self.graph, part))
        self.readout = LeakyReadout(VOCAB_SIZE, beta=self.graph.readout_beta)
        for table in self.graph.ngrams:
            self._register(table.name, nn.Parameter(torch.zeros(table.num_rows, table.width)))
        if self.graph.copy_head is not None:
            self.recall = CopyHead(self.graph.copy_head.max_match)  # do not rename: model files call it "recall"
        self.register_state_dict_post_hook(add_shuffle_seed)  # type: ignore[no-untyped-call]
        self.register_load_state_dict_pre_hook(convert_state_dict)  # type: ignore[no-untyped-call]

    @classmethod
    def from_pretrained(cls, path: str | Path) -> Self:
        """Load a model onto the CPU, with trainable float32 parameters. Quantized weights are dequantized.

        Args:
            path: A file from `save_pretrained`, `spikemesh export` or `spikemesh merge`, or a folder that holds it as
                `model.safetensors`. For the folder of a run, use `spikemesh.open(folder).load_model()`.

        Raises:
            CheckpointError: If there is no model file at `path`.
            InvalidData: If the file does not contain a spikemesh model.
        """
        return cls.from_weights(read_model_file(Path(path)))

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
        require_memory(4 * weights.config.graph.num_parameters, "this model")
        model = cls(weights.config)
        with torch.no_grad():
            for name, parameter in model.named_parameters():
                parameter.copy_(torch.tensor(weights.get_floats(name)))
        return model

    @classmethod
    def from_flat(cls, config: ModelConfig, theta: Vector) -> Self:
        """Build a model from an untrusted flat parameter vector, which is read in slices and so may be on disk.

        Raises:
            InvalidData: If `theta` does not match `config`, or a weight is not finite.
        """
        size = config.graph.num_parameters
        if theta.dtype != np.float32 or theta.shape != (size,):
            raise InvalidData(f"expected {size} float32 weights, got {theta.dtype} of shape {theta.shape[:4]}")
        if not is_finite(theta):
            raise InvalidData("expected finite weights, got an infinity or NaN")
        model = cls(config)
        ParameterVector(model).copy_(theta)
        return model

    def to_weights(self) -> ModelWeights:
        """Return a copy of the parameters as float32 NumPy arrays."""
        return ModelWeights.from_flat(self.config, ParameterVector(self)[:])

    def _register(self, name: str, module: nn.Module | nn.Parameter) -> None:
        """Register a module or parameter under a dotted name, creating empty parent modules as needed."""
        *path, attribute = name.split(".")
        parent: nn.Module = self
        for parent_name in path:
            if parent_name not in parent._modules:
                parent.add_module(parent_name, nn.Module())
            parent = parent.get_submodule(parent_name)
        setattr(parent, attribute, module)

    def initial_state(self, batch_size: int) -> ModelState:
        """Return the state before the first token."""
        history_length = self.graph.history_length
        potentials = {name: self.delay_mix.new_zeros(batch_size, p.size) for name, p in self.graph.populations.items()}
        return ModelState(
            torch.full((history_length, batch_size), -1, dtype=torch.int64, device=self.delay_mix.device),
            potentials | {READOUT: self.readout.initial_state(batch_size)},
            {
                name: initial_state(self.delay_mix, batch_size, population.num_heads)
                for name, population in self.graph.populations.items()
                if population.fast_weights
            },
        )

    def forward(self, tokens: Tensor, state: ModelState | None = None) -> tuple[Tensor, ModelState]:
        """Predict the next byte at every position.

        Args:
            tokens: Bytes as int64 [B, L].
            state: The state from the previous call, to continue the same texts. None starts new texts.

        Returns:
            The logits [B, L, 256] and the state after the last token.

        Raises:
            ValueError: `tokens` is empty or does not have two axes.
        """
        if tokens.ndim != 2 or tokens.numel() == 0:
            raise ValueError(f"expected non-empty tokens [batch, length], got the shape {[*tokens.shape]}")
        previous = self.initial_state(tokens.shape[0]) if state is None else state
        u, last_tokens = self.embed(tokens.T, previous.last_tokens)
        activations = _Activations({STREAM: u}, {}, replace(previous, last_tokens=last_tokens))
        for parts in self._blocks:
            if self.activation_checkpointing and torch.is_grad_enabled():
                # `checkpoint` needs a plain tensor argument, `u`, to know which device's autocast state to restore.
                activations = checkpoint(
                    self._run_block, parts, activations, u, use_reentrant=False, preserve_rng_state=False
                )
            else:
                activations = self._run_block(parts, activations)
        logits, readout = self.readout(activations.currents[READOUT], previous.potentials[READOUT])
        logits = to_time_major(logits)  # the memory format that the loss reads
        if self.graph.copy_head is not None:
            context = tokens.T if state is None else torch.cat([state.last_tokens, tokens.T])
            logits = self.recall(context, len(logits), previous.num_generated) + logits
        potentials = {**activations.state.potentials, READOUT: readout}
        return logits.transpose(0, 1), replace(activations.state, potentials=potentials)

    def _run_block(self, parts: Sequence[Population | Projection], inputs: _Activations, *_: Tensor) -> _Activations:
        """Run `parts` without modifying `inputs`, so that activation checkpointing can run them again."""
        currents = {**inputs.currents}
        outputs = {**inputs.spikes}
        state = inputs.state
        for part in parts:
            if isinstance(part, Population):
                # A current other than the residual stream has only one reader, so pop it to free memory.
                x = currents[part.reads] if part.reads else currents.pop(part.name)
                outputs[part.name], state = self._run_population(part, x, state)
            else:
                x = self.get_submodule(part.name)(*(outputs[name] for name in part.sources))
                currents[part.target] = currents[part.target] + x if part.target in currents else x
        later_parts = self.graph.parts[self.graph.parts.index(parts[-1]) + 1 :]
        needed = {name for part in later_parts if isinstance(part, Projection) for name in part.sources}
        return _Activations(currents, {name: outputs[name] for name in outputs.keys() & needed}, state)

    def _run_population(self, population: Population, x: Tensor, state: ModelState) -> tuple[Tensor, ModelState]:
        """Turn the currents `x` [L, B, N] into shuffled spikes. Also return the updated state."""
        name = population.name
        neurons = self.get_submodule(name)
        if has_kernels(self.delay_mix):
            x = x.float()  # under autocast, projections return half precision, which the compiled kernels do not read
        if population.fast_weights:
            x, memory = fast_weights(x, state.fast_weights[name])
            state = replace(state, fast_weights={**state.fast_weights, name: memory})
        spikes, potentials = neurons(x, state.potentials[name])
        state = replace(state, potentials={**state.potentials, name: potentials})
        return neurons.get_submodule("shuffle")(spikes), state

    def embed(self, tokens: Tensor, last_tokens: Tensor) -> tuple[Tensor, Tensor]:
        """Embed `tokens` [L, B] into the residual stream [L, B, D]. Also return the updated `last_tokens`."""
        length = tokens.shape[0]
        padding = self.graph.conv_size - 1
        context = torch.cat([last_tokens, tokens])
        history = context[len(context) - length - padding :]
        embedding = self.embedding
        ngrams = self._embed_ngrams(context, length)
        if has_kernels(embedding):
            u: Tensor = InputCurrents.apply(history, embedding, self.delay_mix, ngrams)  # type: ignore[no-untyped-call]
            return u, context[length:]
        e = F.embedding(history.clamp_min(0), embedding) * (history >= 0).unsqueeze(2)
        u = self.delay_mix[0] * e[padding:]
        for k in range(1, padding + 1):
            u = u + self.delay_mix[k] * e[padding - k : padding - k + length]
        if ngrams is not None:
            u = u + F.pad(ngrams, (0, u.shape[2] - ngrams.shape[2]))
        return u, context[length:]

    def _embed_ngrams(self, context: Tensor, length: int) -> Tensor | None:
        """Sum the n-gram embeddings of the last `length` tokens of `context`, or return None if the model has none.

        The result is [L, B, C], to be added to the first C channels of the residual stream. The tables do not affect
        the other channels.
        """
        if not self.graph.ngrams:
            return None
        end = max(table.channels.stop for table in self.graph.ngrams)
        total = self.delay_mix.new_zeros(())
        for table in self.graph.ngrams:
            rows = F.embedding(table.lookup_rows(context, length), self.get_parameter(table.name))
            total = total + F.pad(rows, (table.first_channel, end - table.channels.stop))
        return total


def _make_block_layer(graph: Graph, projection: Projection) -> BlockSparseLinear:
    """Create a block-sparse layer with zero weights. It has no shuffle, because each source population has its own."""
    outputs, inputs = graph.shape(projection)
    with torch.device("meta"):  # skips the random initialization
        layer = BlockSparseLinear(
            inputs, outputs, projection.num_groups, seed=None, interleave=projection.target == READOUT
        )
    layer.weight = nn.Parameter(torch.zeros(layer.weight.shape))
    return layer


def _split_into_blocks(parts: Sequence[Population | Projection]) -> list[list[Population | Projection]]:
    """Split `parts` before every population that reads the residual stream."""
    blocks: list[list[Population | Projection]] = []
    for part in parts:
        if isinstance(part, Population) and part.reads == STREAM:
            blocks.append([])
        blocks[-1].append(part)
    return blocks
