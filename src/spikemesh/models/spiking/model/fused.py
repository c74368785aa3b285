"""The model's forward pass from fused Triton kernels, for training on a GPU.

It computes what `blocks.py` and `module.py` do, with far fewer kernel launches, so a change there must be repeated
here. A block-sparse matrix reads its inputs shuffled, so each neuron writes its events straight to its `destination`
row.

Activations are feature-major: contiguous as [N, L, B]. The residual stream travels as two tensors: `u`, and the
`branch` that the previous layer adds to it. The next layer does that addition while it reads the stream for its norm.

Shapes: L tokens (time), B batch, D model width, N neurons.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple, cast

import torch
import torch.nn.functional as F
from torch import Tensor

from spikemesh.lm.train.losses import cross_entropy
from spikemesh.models.spiking.layers import LIF
from spikemesh.models.spiking.layers.functional import call_with_recomputation
from spikemesh.models.spiking.layers.fused.loss import fused_loss
from spikemesh.models.spiking.layers.fused.neurons import Neurons, read_currents, read_stream
from spikemesh.models.spiking.layers.fused.products import project
from spikemesh.models.spiking.layers.fused.recurrence import fused_recurrence
from spikemesh.models.spiking.layers.fused.trial import FusedOp
from spikemesh.models.spiking.model import fallbacks
from spikemesh.models.spiking.model.blocks import Block, Head, LayerState
from spikemesh.models.spiking.model.module import ModelState, SpikingLM


class _Stream(NamedTuple):
    """The residual stream is `u + branch`. Both are [D, L, B]. `u` is float32, and `branch` has the products' dtype."""

    u: Tensor
    branch: Tensor


class FusedModel:
    """Runs a `SpikingLM` with the kernels of `layers.fused`. Gradients arrive in that model's parameters.

    Forward hooks of the model's modules are not called. `fused_check.find_fused_problem` says whether a model and a
    GPU are supported.

    Args:
        model: The model, with float32 parameters.
        dtype: The dtype of the events and the matrix products.
        broken: The operations that run in plain torch instead of their kernels.
    """

    def __init__(self, model: SpikingLM, dtype: torch.dtype, broken: Collection[FusedOp] = ()) -> None:
        self.config = model.config
        self.device = model.device
        self._model = model
        self._dtype = dtype
        self._broken = broken
        self._blocks = [_FusedBlock(cast("Block", block), broken) for block in model.blocks]

    def __call__(self, tokens: Tensor, state: ModelState | None = None) -> tuple[Tensor, ModelState]:
        """Compute `SpikingLM.forward`."""
        logits, searched, state = self._run_layers(tokens, state)
        return self._raise_logits(logits, searched), state

    def compute_nats(self, tokens: Tensor, targets: Tensor, state: ModelState | None) -> tuple[Tensor, ModelState]:
        """Return the cross-entropy of the `targets` [B, L] in place of the logits, which is faster."""
        logits, searched, state = self._run_layers(tokens, state)
        copy_head = self._model.copy_head
        if copy_head is None or FusedOp.COPY_HEAD in self._broken:
            return cross_entropy(self._raise_logits(logits, searched), targets), state
        return fused_loss(logits, targets.T, searched, *copy_head.compute_factors(len(searched))).T, state

    def _raise_logits(self, logits: Tensor, searched: Tensor) -> Tensor:
        """Apply the plain copy head, and return float32 logits [B, L, V]."""
        if self._model.copy_head is not None:
            logits = self._model.copy_head(logits, searched)
        return logits.float().transpose(0, 1)

    def _run_layers(self, tokens: Tensor, state: ModelState | None) -> tuple[Tensor, Tensor, ModelState]:
        """Return the output layer's logits [L, B, V], the tokens that the copy head searches, and the next state."""
        model = self._model
        batch_size, length = tokens.shape
        previous = model.initial_state(batch_size) if state is None else state
        context = torch.cat([previous.last_tokens, tokens.T])

        stream = self._embed(tokens.T)
        layers = []
        for block, block_state in zip(self._blocks, previous.layers[:-1], strict=True):
            if model.activation_checkpointing:
                stream, block_state = call_with_recomputation(block, *stream, block_state)
            else:
                stream, block_state = block(*stream, block_state)
            layers.append(block_state)

        head_state = dict(previous.layers[-1])
        unshuffled = torch.arange(model.config.d_embedding, device=self.device)
        _, events = _read_stream(model.head, self._fold(stream), unshuffled, head_state, self._broken)
        (logits,) = project(events, model.head.w_out.weight, is_token_major=True)
        searched = tokens.T if state is None else context  # A new text has nothing to copy before its start.
        return logits.view(length, batch_size, -1), searched, ModelState(context[length:], (*layers, head_state))

    def _embed(self, tokens: Tensor) -> _Stream:
        """Start the stream with the embeddings of `tokens` [L, B]."""
        embedding = self._model.embedding
        # Transposing is slow, so it comes before the repetition, while the tensor is still narrow.
        u = F.embedding(tokens, embedding.weight).permute(2, 0, 1).contiguous()
        if embedding.num_repeats > 1:
            u = u.repeat(embedding.num_repeats, 1, 1)
        return _Stream(u, torch.zeros_like(u, dtype=self._dtype))

    def _fold(self, stream: _Stream) -> _Stream:
        """Cut the stream into parts of the output layer's width, and add these up."""
        num_parts = self.config.embedding_divisor
        if num_parts == 1:
            return stream
        # Without a dtype, CUDA's autocast would return float32 sums, and the head's events would inherit that dtype.
        u, branch = (torch.unflatten(x, 0, (num_parts, -1)).sum(0, dtype=x.dtype) for x in stream)
        return _Stream(u, branch)


class _FusedBlock:
    """Runs a `Block`."""

    def __init__(self, block: Block, broken: Collection[FusedOp]) -> None:
        self._block = block
        self._broken = broken

    def __call__(self, u: Tensor, branch: Tensor, state: LayerState) -> tuple[_Stream, LayerState]:
        block = self._block
        state = dict(state)
        _, destination = block.input_shuffle.get_indices(u.device)
        u, a = _read_stream(block, _Stream(u, branch), destination, state, self._broken)

        layers = [block.w_in, block.w_memory] if block.config.d_memory else [block.w_in]
        currents = list(project(a, *(layer.weight for layer in layers)))
        if block.config.d_memory:
            recur = fallbacks.run_recurrence if FusedOp.RECURRENCE in self._broken else fused_recurrence
            currents[1], state["memory"] = recur(currents[1], block.memory.bias, state["memory"])
        h, state["hidden"] = self._run_hidden(currents, state["hidden"])

        (branch,) = project(h, block.w_out.weight)
        return _Stream(u, branch), state

    def _run_hidden(self, currents: list[Tensor], v: Tensor) -> tuple[Tensor, Tensor]:
        """Run the neurons that `w_in` drives, and then those of the recurrence. Each part has its own norm."""
        block = self._block
        config = block.config
        _, destination = block.hidden_shuffle.get_indices(v.device)
        neurons = _describe(block.hidden, destination, normalize=config.norm)
        events = currents[0].new_empty(config.num_hidden, *currents[0].shape[1:])
        sizes = [config.d_ff, *map(len, currents[1:])]
        parameters = [torch.split(values, sizes, -1) for values in (neurons.beta, neurons.threshold, destination, v)]
        potentials = []
        event_counts = []
        for index, (x, beta, threshold, rows, v0) in enumerate(zip(currents, *parameters, strict=True)):
            part = replace(neurons, beta=beta, threshold=threshold, destination=rows)
            is_gated = config.gate and index == 0
            op = FusedOp.GATED_NEURONS if is_gated else FusedOp.HIDDEN_NEURONS
            read = fallbacks.read_currents if op in self._broken else read_currents
            activity = read(x, part, v0, is_gated=is_gated, events=events)
            events = activity.events
            potentials.append(activity.v)
            event_counts.append(activity.event_counts)
        _report_rate(block.hidden, event_counts, events)
        return events, torch.cat(potentials, 1)


def _read_stream(
    layer: Block | Head, stream: _Stream, destination: Tensor, state: LayerState, broken: Collection[FusedOp]
) -> tuple[Tensor, Tensor]:
    """Run a layer's input neurons and update its `state`. Return the summed stream and the events."""
    neurons = _describe(layer.input, destination, normalize=layer.config.norm)
    read = fallbacks.read_stream if FusedOp.INPUT_NEURONS in broken else read_stream
    u, state["conv"], activity = read(*stream, layer.conv.weight, state["conv"], neurons, state["input"])
    state["input"] = activity.v
    _report_rate(layer.input, [activity.event_counts], activity.events)
    return u, activity.events


def _describe(population: LIF, destination: Tensor, *, normalize: bool) -> Neurons:
    return Neurons(
        beta=torch.sigmoid(population.leak_logit),
        threshold=population.threshold,
        destination=destination,
        surrogate_slope=population.surrogate_slope,
        max_event=population.max_event,
        normalize=normalize,
    )


def _report_rate(population: LIF, event_counts: list[Tensor], events: Tensor) -> None:
    if population.on_spike_rate is not None:
        counts = torch.cat(event_counts) if len(event_counts) > 1 else event_counts[0]
        population.on_spike_rate(counts.sum() / events.numel())
