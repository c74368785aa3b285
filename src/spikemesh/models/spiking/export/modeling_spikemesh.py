"""A spiking language model for Hugging Face transformers, exported by spikemesh.

The model is a stack of residual blocks of leaky integrate-and-fire (LIF) neurons. It has no attention: it reads one
token at a time, and keeps a state of fixed size. Each layer's `forward` handles one token. It takes the layer's state,
and returns its output and the new state.

A neuron turns its input current into graded spikes ("events"): integers up to `max_event`, times a fixed unit. The
constants below must equal those with which spikemesh has trained the model.

Shapes: B batch, L tokens, D model width, N neurons, M memory channels, G groups, W copy window, V vocabulary.
"""

# This file is copied into every export. It may import only torch and transformers.

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import GenerationMixin, PretrainedConfig, PreTrainedModel
from transformers.modeling_outputs import CausalLMOutputWithPast

State = dict[str, Tensor]
"""What one layer carries from token to token. The first axis of each tensor is the batch."""

NORM_EPSILON = 1e-6
COPY_WINDOW = 1024
MAX_COPY_EXPONENT = 30.0
END_OF_TEXT = 256
TOKENIZER_HASH_BYTES = 8
IGNORED_LABEL = -100


class SpikemeshConfig(PretrainedConfig):  # type: ignore[no-untyped-call]
    """The architecture of a model."""

    model_type = "spikemesh"

    d_model: int
    d_embedding: int
    """The width of the embedding and of the output layer. It divides `d_model`."""
    d_ff: int
    """Hidden neurons per block, without those that the memory drives."""
    d_memory: int
    """The channels of a block's gated recurrence, or 0 without one."""
    num_layers: int
    num_groups: int
    """The number of groups of a block-sparse matrix."""
    conv_size: int
    max_event: int
    """The largest event that a neuron sends. 1 gives binary spikes."""
    gate: bool
    norm: bool
    copy_length: int
    """The longest match that the copy head tells apart, or 0 without a copy head."""


class LIF(nn.Module):
    """Neurons that send an event when their potential reaches a threshold, and then reset it to zero."""

    def __init__(self, size: int, max_event: int) -> None:
        super().__init__()
        self.max_event = max_event
        self.unit = math.sqrt(2 / (max_event + 1))
        self.leak_logit = nn.Parameter(torch.zeros(size))
        self.threshold = nn.Parameter(torch.zeros(size))

    def forward(self, x: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
        """Add the currents `x` to the potentials `v`. Return the events and the new potentials, all [B, N]."""
        v = self.leak_logit.sigmoid() * v + x
        levels = (1 + torch.floor((v - self.threshold) / self.unit)).clamp(0, self.max_event)
        return self.unit * levels, v.masked_fill(levels > 0, 0)


class CausalConv(nn.Module):
    """A convolution per channel: y[t] = sum over k of weight[:, k] * x[t - k]."""

    def __init__(self, num_channels: int, num_taps: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_channels, num_taps))

    def forward(self, x: Tensor, recent: Tensor) -> tuple[Tensor, Tensor]:
        """Convolve `x` [B, D], and add it to the `recent` inputs [B, D, taps], which start with the newest."""
        recent = torch.cat([x[:, :, None], recent[:, :, :-1]], 2)
        return (self.weight * recent).sum(2), recent


class BlockLinear(nn.Module):
    """A block-diagonal matrix, stored as [G, inputs / G, outputs / G]."""

    def __init__(self, num_inputs: int, num_outputs: int, num_groups: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_groups, num_inputs // num_groups, num_outputs // num_groups))

    def forward(self, x: Tensor) -> Tensor:
        groups = x.reshape(len(x), len(self.weight), -1)
        return torch.einsum("bgi,gio->bgo", groups, self.weight).flatten(1)


def norm(config: SpikemeshConfig, x: Tensor) -> Tensor:
    """The RMS norm without weights, if the model has norms."""
    return x * torch.rsqrt(x.square().mean(1, keepdim=True) + NORM_EPSILON) if config.norm else x


class GatedRecurrence(nn.Module):
    """A block's memory: a moving average per channel, whose forget gate depends on the token (Feng et al. 2024)."""

    def __init__(self, num_channels: int) -> None:
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(num_channels))

    def forward(self, inputs: Tensor, averages: Tensor) -> tuple[Tensor, Tensor]:
        """Update the `averages` [B, M], which are also the output. `inputs` [B, 2 * M] are values, and then gates."""
        x, gate = inputs.chunk(2, 1)
        keep = torch.sigmoid(gate + self.bias)
        averages = keep * averages + (1 - keep) * x
        return averages, averages


class Block(nn.Module):
    """A residual block with two populations of neurons. Their events are shuffled before a matrix reads them."""

    input_shuffle: Tensor
    hidden_shuffle: Tensor

    def __init__(self, config: SpikemeshConfig) -> None:
        super().__init__()
        num_hidden = config.d_ff + config.d_memory
        self.config = config
        self.conv = CausalConv(config.d_model, config.conv_size)
        self.input = LIF(config.d_model, config.max_event)
        self.w_in = BlockLinear(config.d_model, 2 * config.d_ff if config.gate else config.d_ff, config.num_groups)
        self.hidden = LIF(num_hidden, config.max_event)
        self.w_out = BlockLinear(num_hidden, config.d_model, config.num_groups)
        # transformers 5.0 loads these indices as floats, so `forward` converts them back.
        self.register_buffer("input_shuffle", torch.arange(config.d_model))
        self.register_buffer("hidden_shuffle", torch.arange(num_hidden))
        self.state_shapes = {"conv": [*self.conv.weight.shape], "input": [config.d_model], "hidden": [num_hidden]}
        if config.d_memory:
            self.w_memory = BlockLinear(config.d_model, 2 * config.d_memory, config.num_groups)
            self.memory = GatedRecurrence(config.d_memory)
            self.state_shapes["memory"] = [config.d_memory]

    def forward(self, u: Tensor, state: State) -> tuple[Tensor, State]:
        """Add this block's output to the residual stream `u` [B, D]."""
        state = dict(state)
        x, state["conv"] = self.conv(norm(self.config, u), state["conv"])
        a, state["input"] = self.input(x, state["input"])
        a = a[:, self.input_shuffle.long()]

        x = self.w_in(a)
        if self.config.gate:
            x, gate = x.chunk(2, 1)
            x = x * F.silu(gate)
        x = norm(self.config, x)
        if self.config.d_memory:
            recalled, state["memory"] = self.memory(self.w_memory(a), state["memory"])
            x = torch.cat([x, norm(self.config, recalled)], 1)
        h, state["hidden"] = self.hidden(x, state["hidden"])

        return u + self.w_out(h[:, self.hidden_shuffle.long()]), state


class Head(nn.Module):
    """The output layer. It folds the residual stream to its own width, reads it as a block does, and is dense."""

    def __init__(self, config: SpikemeshConfig) -> None:
        super().__init__()
        self.config = config
        self.conv = CausalConv(config.d_embedding, config.conv_size)
        self.input = LIF(config.d_embedding, config.max_event)
        self.w_out = BlockLinear(config.d_embedding, config.vocab_size, num_groups=1)
        self.state_shapes = {"conv": [*self.conv.weight.shape], "input": [config.d_embedding]}

    def forward(self, u: Tensor, state: State) -> tuple[Tensor, State]:
        """Turn the residual stream `u` [B, D] into logits [B, V]."""
        state = dict(state)
        folded = u.reshape(len(u), -1, self.config.d_embedding).sum(1)
        x, state["conv"] = self.conv(norm(self.config, folded), state["conv"])
        a, state["input"] = self.input(x, state["input"])
        return self.w_out(a), state


class CopyHead(nn.Module):
    """Raises the logits of the document's recent tokens, above all of those that followed the latest ones before."""

    def __init__(self, config: SpikemeshConfig) -> None:
        super().__init__()
        self.max_match = config.copy_length
        self.match_logit = nn.Parameter(torch.zeros(config.copy_length + 1))
        self.decay_logit = nn.Parameter(torch.zeros(1))
        self.gain = nn.Parameter(torch.zeros(1))
        self.damping = nn.Parameter(torch.zeros(1))

    def forward(self, logits: Tensor, token: Tensor, state: State, num_generated: int) -> tuple[Tensor, State]:
        """Raise the `logits` [B, V] that the model has computed after `token` [B].

        The state's `recent` [B, W] holds the document's tokens by age, and then end-of-text tokens. `matches` [B, W]
        counts how many of the tokens before each of them equal the latest ones. Each recent token votes for itself,
        with a strength that depends on its match and decays with its age.
        """
        token = token[:, None]
        matches = (state["matches"] + 1).clamp_max(self.max_match) * (state["recent"] == token)
        recent = torch.cat([token, state["recent"][:, :-1]], 1).masked_fill(token == END_OF_TEXT, END_OF_TEXT)

        lengths = matches
        if num_generated:
            # A model that copies from its own output soon loops. So a match counts as only one token long, unless it
            # is longer than all matches in that output.
            longest_repeat = matches[:, :num_generated].amax(1, keepdim=True)
            lengths = torch.where(matches > longest_repeat, matches, matches.clamp_max(1))
        weights = self.match_logit.clamp_max(MAX_COPY_EXPONENT).exp()
        decay = self.decay_logit.sigmoid() ** torch.arange(COPY_WINDOW, device=recent.device)
        strengths = weights[lengths] * decay * (recent != END_OF_TEXT)
        votes = torch.zeros_like(logits).scatter_add(1, recent, strengths)
        exponents = (-self.damping * logits).clamp(-MAX_COPY_EXPONENT, MAX_COPY_EXPONENT)
        return logits + self.gain * torch.log1p(votes * exponents.exp()), {"recent": recent, "matches": matches}


@dataclass
class SpikemeshCache:
    """The recurrent state of a batch of texts. Its size does not depend on their length."""

    states: list[State]
    """The latest token and logits, and then the state of each block, of the output layer and of the copy head."""
    num_tokens: int
    """The number of positions read so far, including padding."""
    is_compileable = False

    def get_seq_length(self) -> int:
        return self.num_tokens

    def reorder_cache(self, rows: Tensor) -> None:
        """Keep the states of the beams `rows` [B]."""
        self.states = [{name: tensor[rows.cpu()] for name, tensor in state.items()} for state in self.states]


class SpikemeshForCausalLM(PreTrainedModel, GenerationMixin):  # type: ignore[no-untyped-call]
    """Predicts the next token. The model is for inference only."""

    config: SpikemeshConfig
    config_class = SpikemeshConfig
    accepts_loss_kwargs = False
    _input_embed_layer = "embedding"
    _is_stateful = True
    _no_split_modules = ["Block", "Head", "CopyHead"]  # noqa: RUF012
    _keep_in_fp32_modules_strict = ["embedding", "blocks", "head", "copy_head"]  # noqa: RUF012

    def __init__(self, config: SpikemeshConfig) -> None:
        super().__init__(config)
        self.embedding = nn.Embedding(config.vocab_size, config.d_embedding)
        self.blocks = nn.ModuleList(Block(config) for _ in range(config.num_layers))
        self.head = Head(config)
        self.copy_head = CopyHead(config) if config.copy_length else None
        # Only `spikemesh merge` reads this, to refuse models with different tokenizers.
        self.register_buffer("tokenizer_hash", torch.zeros(TOKENIZER_HASH_BYTES, dtype=torch.int64))
        self.post_init()  # type: ignore[no-untyped-call]

    def _refuse_training(self, *args: Any, **kwargs: Any) -> Any:
        raise RuntimeError(
            "this model is for inference only, so it cannot be trained, resized or given another output layer. Call "
            "model.eval() to run it, or train the original further with `spikemesh init --from`"
        )

    set_output_embeddings = _refuse_training
    gradient_checkpointing_enable = _refuse_training
    activation_checkpointing_enable = _refuse_training

    def resize_token_embeddings(self, new_num_tokens: int | None = None, *args: Any, **kwargs: Any) -> nn.Embedding:
        if new_num_tokens not in (None, self.config.vocab_size) or any(args) or kwargs.get("pad_to_multiple_of"):
            self._refuse_training()
        return self.embedding

    def _make_initial_states(self, tokens: Tensor) -> list[State]:
        """Return the states after the end-of-text token, which precedes every text."""
        batch_size = len(tokens)
        like = tokens.to(self.dtype)  # Offloaded weights are on no real device.
        states: list[State] = [{}]
        layers: list[Any] = [*self.blocks, self.head]
        for layer in layers:
            states.append({name: like.new_zeros(batch_size, *shape) for name, shape in layer.state_shapes.items()})
        recent = like.new_full((batch_size, COPY_WINDOW), END_OF_TEXT, dtype=torch.int64)
        states.append({} if self.copy_head is None else {"recent": recent, "matches": torch.zeros_like(recent)})
        return self._step(recent[:, 0], states, num_generated=0)

    def _step(self, token: Tensor, states: list[State], num_generated: int) -> list[State]:
        """Return the states after reading `token` [B]. The first of them holds the logits."""
        _, *block_states, head_state, copy_state = states
        u = self.embedding(token).repeat(1, self.config.d_model // self.config.d_embedding)
        with torch.autocast(u.device.type, enabled=False):  # Rounding would change which neurons fire.
            for index, block in enumerate(self.blocks):
                u, block_states[index] = block(u, block_states[index])
            logits, head_state = self.head(u, head_state)
        if self.copy_head is not None:
            logits, copy_state = self.copy_head(logits, token, copy_state, num_generated)
        return [{"token": token.clone(), "logits": logits.to(token.device)}, *block_states, head_state, copy_state]

    @torch.no_grad()
    def forward(
        self,
        input_ids: Tensor | None = None,
        attention_mask: Tensor | None = None,
        cache: SpikemeshCache | None = None,
        labels: Tensor | None = None,
        use_cache: bool = True,
        num_generated: int = 0,
        return_dict: bool | None = None,
        **unsupported: Any,
    ) -> Any:
        """Predict the next token at every position.

        A text starts with the end-of-text token. Some tools prepend that token and others do not, so the model always
        reads it first, and skips an end-of-text token that directly follows another. Both kinds get the same logits.

        Args:
            input_ids: Tokens [B, L].
            attention_mask: 0 for padding, which may be anywhere. A padded position leaves the state unchanged, and
                repeats the previous logits. Only the last L columns are used.
            cache: The state from an earlier call, to continue its texts. It is not modified.
            labels: The targets [B, L], usually `input_ids`. They are shifted here. Padding and -100 are ignored.
            use_cache: Whether to return the state.
            num_generated: How many of the last tokens the model generated itself. The copy head does not copy long
                passages from them, which prevents loops. `generate` sets this.
            return_dict: False returns a tuple.
            unsupported: Wrappers always pass arguments such as `inputs_embeds`. They must be None or False.

        Returns:
            The mean loss in nats per token if there are labels, the logits [B, L, V], and the state.

        Raises:
            ValueError: If `input_ids` is empty or does not have two axes, or if an unsupported argument is set.
            RuntimeError: If the model is in training mode or in half precision.
        """
        if self.training:
            self._refuse_training()
        if self.dtype in (torch.float16, torch.bfloat16):
            raise RuntimeError(f"this model needs float32, but was converted to {self.dtype}. Load it again")
        if cache and not isinstance(cache, SpikemeshCache):
            unsupported["cache"] = cache
        if names := [name for name, value in unsupported.items() if value is not None and value is not False]:
            raise ValueError(f"this model is for inference only, from input_ids and its own cache. Omit {names}")
        if input_ids is None or input_ids.ndim != 2 or input_ids.numel() == 0:
            raise ValueError(f"expected non-empty input_ids [batch, length], got {getattr(input_ids, 'shape', None)}")
        length = input_ids.shape[1]
        tokens = input_ids.long()
        is_text = (torch.ones_like(tokens) if attention_mask is None else attention_mask[:, -length:]).bool()
        cache = cache or SpikemeshCache(self._make_initial_states(tokens), 0)
        states = cache.states
        outputs = []
        for token, is_unpadded in zip(tokens.T, is_text.T, strict=True):
            is_repeated_end = (token == END_OF_TEXT) & (states[0]["token"] == END_OF_TEXT)
            rows = is_unpadded & ~is_repeated_end
            new_states = self._step(token, states, num_generated)
            if not rows.all():
                new_states = [_select_rows(rows, new, old) for new, old in zip(new_states, states, strict=True)]
            states = new_states
            outputs.append(states[0]["logits"])
        logits: Any = torch.stack(outputs, 1)
        loss: Any = None
        if labels is not None:
            is_scored = is_text[:, 1:] & (is_text.cumsum(1)[:, :-1] > 0)  # a text's first token has no prediction
            loss = F.cross_entropy(logits[:, :-1].mT, labels[:, 1:].masked_fill(~is_scored, IGNORED_LABEL))
        new_cache: Any = SpikemeshCache(states, cache.num_tokens + length) if use_cache else None
        # The third field is named `cache` or `past_key_values`, depending on the version of transformers.
        output = CausalLMOutputWithPast(loss, logits, new_cache)
        return output.to_tuple() if return_dict is False else output

    def prepare_inputs_for_generation(
        self, input_ids: Tensor, cache: Any = None, past_key_values: Any = None, **kwargs: Any
    ) -> dict[str, Any]:
        """Return the arguments of `forward` for the tokens that the state has not read yet."""
        if cache := cache or past_key_values:
            num_new = kwargs.get("next_sequence_length", input_ids.shape[1] - cache.num_tokens)
            input_ids = input_ids if num_new is None else input_ids[:, input_ids.shape[1] - num_new :]
        names = ("attention_mask", "use_cache", "num_generated", "output_hidden_states", "output_attentions")
        options = {name: kwargs[name] for name in names if name in kwargs}
        return {"input_ids": input_ids, "cache": cache, **options}

    def _update_model_kwargs_for_generation(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        updated = super()._update_model_kwargs_for_generation(*args, **kwargs)
        return updated | {"num_generated": updated.get("num_generated", 0) + 1}

    @classmethod
    def _supports_default_dynamic_cache(cls) -> bool:
        return False


def _select_rows(rows: Tensor, chosen: State, other: State) -> State:
    """Return a state that equals `chosen` where the mask `rows` [B] is true, and `other` elsewhere."""
    state = {}
    for name, new in chosen.items():
        mask = rows.view(-1, *[1] * (new.ndim - 1)).to(new.device)  # The layers may be on several devices.
        state[name] = torch.where(mask, new, other[name])
    return state
