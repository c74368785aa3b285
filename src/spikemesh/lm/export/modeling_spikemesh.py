"""A byte-level spiking language model for Hugging Face transformers, exported by spikemesh.

The config describes the model as a list of *parts*. A *population* is a layer of leaky integrate-and-fire neurons,
which turns a real-valued *current* into spikes. A *projection* is a block-sparse weight matrix, which turns spikes into
a current. There is no attention: the model reads one token at a time, and keeps a state of fixed size.

Shapes: B batch, L tokens, N neurons, H fast-weight heads, G groups, W copy window.
"""

# This file is copied into every export. It may import only torch, transformers and the n-gram module.

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import GenerationMixin, PretrainedConfig, PreTrainedModel
from transformers.modeling_outputs import CausalLMOutputWithPast

from spikemesh.kernels.spiking.ngrams import lookup_rows

Tensors = dict[str, Tensor]

MAX_BURST = 3
NUM_KEY_GROUPS = 8
NUM_KEYS = 64
HEAD_DIM = 32
ROW_DECAY = 63 / 64
COPY_WINDOW = 4096
COPY_GAIN_SCALE = 8.0
MAX_MATCH_LOGIT = 40.0
MIN_LOG_PRIOR = -20.0
IGNORED_LABEL = -100


class SpikemeshConfig(PretrainedConfig):  # type: ignore[no-untyped-call]
    """The structure of a model."""

    model_type = "spikemesh"

    parts: list[dict[str, Any]]
    """The populations and projections, in execution order."""
    ngrams: list[dict[str, Any]]
    """The embedding tables for hashed n-grams, the current word and the position in the line."""
    history_length: int
    """The number of previous tokens that the state holds."""
    parameter_shapes: dict[str, list[int]]
    index_shapes: dict[str, list[int]]
    """The shapes of the integer tensors that locate the blocks of the projections."""


@dataclass
class SpikemeshCache:
    """The recurrent state of a batch of texts. Its size does not depend on their length."""

    tensors: Tensors
    """The state by name. The first axis is the batch."""
    num_tokens: int
    """The number of positions read so far, including padding."""
    is_compileable = False

    def get_seq_length(self) -> int:
        return self.num_tokens

    def reorder_cache(self, rows: Tensor) -> None:
        """Keep the states of the beams `rows` [B]."""
        self.tensors = {name: tensor[rows] for name, tensor in self.tensors.items()}


class SpikemeshForCausalLM(PreTrainedModel, GenerationMixin):  # type: ignore[no-untyped-call]
    """Predicts the next byte. The model is for inference only, and always computes in float32."""

    config: SpikemeshConfig
    config_class = SpikemeshConfig
    _is_stateful = True

    def __init__(self, config: SpikemeshConfig) -> None:
        super().__init__(config)
        for name, shape in config.parameter_shapes.items():
            module, attribute = _make_parent(self, name)
            module.register_parameter(attribute, nn.Parameter(torch.zeros(shape)))
        for name, shape in config.index_shapes.items():
            module, attribute = _make_parent(self, name)
            module.register_buffer(attribute, torch.zeros(shape, dtype=torch.int64))
        self.post_init()  # type: ignore[no-untyped-call]

    @torch.no_grad()
    def forward(
        self,
        input_ids: Tensor,
        attention_mask: Tensor | None = None,
        cache: SpikemeshCache | None = None,
        labels: Tensor | None = None,
        use_cache: bool = True,
        num_generated: int = 0,
        return_dict: bool = True,
    ) -> Any:
        """Predict the next byte at every position.

        Args:
            input_ids: Bytes [B, L]. The start token is read as a newline.
            attention_mask: 0 for padding, which may be anywhere. A padded position leaves the state unchanged, and
                repeats the previous logits. Only the last L columns are used.
            cache: The state from an earlier call, to continue its texts. It is not modified.
            labels: The targets [B, L], usually `input_ids`. They are shifted here. Padding and -100 are ignored.
            use_cache: Whether to return the state.
            num_generated: How many of the last tokens the model generated itself. The copy head does not copy from
                them, which prevents loops. `generate` sets this.
            return_dict: False returns a tuple.

        Returns:
            The mean loss in nats per byte if there are labels, the logits [B, L, 256], and the state.

        Raises:
            ValueError: If `input_ids` is empty or does not have two axes.
            RuntimeError: If there are labels and the model is in training mode.
        """
        if input_ids.ndim != 2 or input_ids.numel() == 0:
            raise ValueError(f"expected non-empty input_ids [batch, length], got the shape {[*input_ids.shape]}")
        if self.training and labels is not None:
            raise RuntimeError("this model is for inference only. Call model.eval(), or train it with spikemesh")
        length = input_ids.shape[1]
        tokens = input_ids.long().masked_fill(input_ids == self.config.bos_token_id, ord("\n"))
        is_text = (torch.ones_like(tokens) if attention_mask is None else attention_mask[:, -length:]).bool()
        weights = {name: tensor.float() for name, tensor in self.named_parameters()} | dict(self.named_buffers())
        cache = cache or SpikemeshCache(_make_initial_state(self.config, len(tokens), tokens.device), 0)
        state = cache.tensors
        outputs = []
        for token, rows, is_unpadded in zip(tokens.T, is_text.T, is_text.all(0).tolist(), strict=True):
            new = _step(self.config, weights, state, token, num_generated)
            state = new if is_unpadded else {name: _select_rows(rows, new[name], state[name]) for name in state}
            outputs.append(state["logits"])
        logits: Any = torch.stack(outputs, 1)
        loss: Any = None
        if labels is not None:
            is_scored = is_text[:, 1:] & (is_text.cumsum(1)[:, :-1] > 0)  # a text's first token has no prediction
            loss = F.cross_entropy(logits[:, :-1].mT, labels[:, 1:].masked_fill(~is_scored, IGNORED_LABEL))
        new_cache: Any = SpikemeshCache(state, cache.num_tokens + length) if use_cache else None
        # The third field is named `cache` or `past_key_values`, depending on the version of transformers.
        output = CausalLMOutputWithPast(loss, logits, new_cache)
        return output if return_dict else output.to_tuple()

    def prepare_inputs_for_generation(
        self, input_ids: Tensor, cache: Any = None, past_key_values: Any = None, **kwargs: Any
    ) -> dict[str, Any]:
        """Return the arguments of `forward` for the tokens that the state has not read yet."""
        if cache := cache or past_key_values:
            num_new = kwargs.get("next_sequence_length", input_ids.shape[1] - cache.num_tokens)
            input_ids = input_ids if num_new is None else input_ids[:, input_ids.shape[1] - num_new :]
        options = {name: kwargs[name] for name in kwargs if name in ("attention_mask", "use_cache", "num_generated")}
        return {"input_ids": input_ids, "cache": cache, **options}

    def _update_model_kwargs_for_generation(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        updated = super()._update_model_kwargs_for_generation(*args, **kwargs)
        return updated | {"num_generated": updated.get("num_generated", 0) + 1}

    @classmethod
    def _supports_default_dynamic_cache(cls) -> bool:
        return False


def _make_parent(module: nn.Module, name: str) -> tuple[nn.Module, str]:
    """Create the modules along a dotted tensor name. Return the innermost module and the last part of the name."""
    *path, attribute = name.split(".")
    for child in path:
        if child not in module._modules:
            module.add_module(child, nn.Module())
        module = module.get_submodule(child)
    return module, attribute


def _select_rows(rows: Tensor, chosen: Tensor, other: Tensor) -> Tensor:
    return torch.where(rows.view(-1, *[1] * (chosen.ndim - 1)), chosen, other)


def _make_initial_state(config: SpikemeshConfig, batch_size: int, device: torch.device) -> Tensors:
    """Return the state before the first token: zeros, and a history that is filled with -1."""
    shapes = {"logits": [config.vocab_size], "readout": [config.vocab_size]}
    for part in config.parts:
        if part["type"] == "population":
            name = part["name"]
            shapes[f"{name}.potential"] = [part["size"]]
            if heads := part["num_heads"]:
                shapes |= {f"{name}.rows": [heads, NUM_KEYS, HEAD_DIM], f"{name}.winners": [heads, NUM_KEYS, 1]}
    state = {
        name: torch.zeros(batch_size, *shape, dtype=torch.float32, device=device) for name, shape in shapes.items()
    }
    if "recall.gain" in config.parameter_shapes:
        state["match_lengths"] = torch.zeros(batch_size, COPY_WINDOW, dtype=torch.int64, device=device)
    return state | {"history": torch.full((batch_size, config.history_length + 1), -1, device=device)}


def _step(config: SpikemeshConfig, weights: Tensors, state: Tensors, token: Tensor, num_generated: int) -> Tensors:
    """Return the state after reading `token` [B]. The functions below replace their entries in a copy of the state."""
    state = state | {"history": torch.cat([state["history"][:, 1:], token[:, None]], 1)}
    currents = {"stream": _embed(config, weights, state["history"])}
    spikes = Tensors()
    for part in config.parts:
        if part["type"] == "population":
            spikes[part["name"]] = _run_population(part, weights, state, currents[part["current"]])
        else:
            x = _project(part["name"], weights, torch.cat([spikes[source] for source in part["sources"]], 1))
            currents[part["target"]] = currents.get(part["target"], 0) + x
    beta = weights["readout.leak_logit"].sigmoid() if "readout.leak_logit" in weights else 0
    state["readout"] = beta * state["readout"] + currents["readout"]
    state["logits"] = state["readout"] + weights["readout.bias"]
    if "recall.gain" in weights:
        state["logits"] += _run_copy_head(weights, state, num_generated)
    return state


def _embed(config: SpikemeshConfig, weights: Tensors, history: Tensor) -> Tensor:
    """Return the residual stream: a causal convolution over the byte embeddings, plus the n-gram embeddings."""
    recent = history[:, -len(weights["delay_mix"]) :].flip(1)
    embeddings = weights["embedding"][recent] * (recent >= 0)[:, :, None]
    stream = (weights["delay_mix"] * embeddings).sum(1)
    for table in config.ngrams:
        values = weights[table["name"]]
        first = table["first_channel"]
        (rows,) = lookup_rows(table["order"], len(values), history.T, length=1)
        stream[:, first : first + values.shape[1]] += values[rows]
    return stream


def _project(name: str, weights: Tensors, spikes: Tensor) -> Tensor:
    """Multiply by blocks [G, inputs / G, outputs / G]."""
    weight = weights[f"{name}.weight"]
    outputs = torch.einsum("bgi,gio->bgo", spikes[:, weights[f"{name}.input_indices"]], weight)
    return outputs.flatten(1)[:, weights[f"{name}.output_indices"]]


def _run_population(part: dict[str, Any], weights: Tensors, state: Tensors, x: Tensor) -> Tensor:
    """Turn the current `x` into spike counts [B, N]."""
    name = part["name"]
    if part["num_heads"]:
        x = _run_fast_weights(name, state, x.reshape(len(x), part["num_heads"], -1))
    u = weights[f"{name}.leak_logit"].sigmoid() * state[f"{name}.potential"] + x
    threshold = weights[f"{name}.threshold"]
    state[f"{name}.potential"] = u.masked_fill(u >= threshold, 0)
    max_spikes = MAX_BURST if part["bursts"] else 1
    return torch.stack([u >= k * threshold for k in range(1, max_spikes + 1)]).sum(0).float()


def _run_fast_weights(name: str, state: Tensors, x: Tensor) -> Tensor:
    """Update and read an associative memory with the delta rule (Schlag et al. 2021), for the inputs `x` [B, H, 97].

    In each group of keys, the one with the highest score wins. The rows of the previous token's winners move toward
    this token's value, and the rows of this token's winners are read.
    """
    scores, value, gate = torch.split(x, [NUM_KEYS, HEAD_DIM, 1], 2)
    groups = scores.reshape(*x.shape[:2], NUM_KEY_GROUPS, -1)
    winners = F.one_hot(groups.argmax(3), groups.shape[3]).flatten(2)[..., None].float()
    rows = state[f"{name}.rows"]
    previous = state[f"{name}.winners"]
    update = (value - (previous * rows).sum(2) / NUM_KEY_GROUPS) / (1 + (1 + gate).square())
    rows = torch.where(previous > 0, ROW_DECAY * rows + update[:, :, None], rows)
    state[f"{name}.rows"] = rows
    state[f"{name}.winners"] = winners
    return (winners * rows).sum(2).flatten(1) * (2 / NUM_KEY_GROUPS)


def _run_copy_head(weights: Tensors, state: Tensors, num_generated: int) -> Tensor:
    """Return logits [B, 256] for the bytes that followed earlier occurrences of the latest bytes.

    `match_lengths` [B, W] counts the final bytes that the text has in common with itself at the distances 1 to W.
    """
    recent = state["history"][:, -COPY_WINDOW - 1 :].flip(1)
    agreement = weights["recall.agreement"]
    lengths = (state["match_lengths"] + 1).clamp_max(len(agreement)) * (recent[:, 1:] == recent[:, :1])
    state["match_lengths"] = lengths
    if num_generated:
        lengths = lengths * (lengths > lengths[:, :num_generated].amax(1, keepdim=True))
    decay = weights["recall.decay_logit"].sigmoid() ** torch.arange(1, COPY_WINDOW + 1, device=recent.device)
    scores = F.pad(agreement.clamp_max(MAX_MATCH_LOGIT).exp(), (1, 0))[lengths] * decay
    total = weights["recall.prior"].clamp_min(MIN_LOG_PRIOR).exp() + scores.sum(1, keepdim=True)
    votes = torch.zeros_like(state["logits"]).scatter_add(1, recent[:, :-1].clamp_min(0), scores)
    return votes * (COPY_GAIN_SCALE * weights["recall.gain"] / total)
