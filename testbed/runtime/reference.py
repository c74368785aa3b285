"""Compare the runtime with the torch model, in a way that rounding cannot upset.

A potential close to a boundary can give another event in the two, and their logits then drift apart. The torch model
therefore checks each of the runtime's events against its own potential, and continues with the runtime's event.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.inference import Runtime
from spikemesh.models.spiking.inference.runtime import Sampler
from spikemesh.models.spiking.layers import LIF
from spikemesh.models.spiking.layers.functional import lif_step
from spikemesh.models.spiking.model import ModelConfig, ModelWeights, SpikingLM

TOLERANCE = 1e-4
"""The largest rounding error of a potential or a logit, relative to its size plus 1."""


def make_random_weights(config: ModelConfig) -> ModelWeights:
    """Draw weights that make neurons fire at moderate rates. Unlike initial weights, they are the same everywhere."""
    rng = np.random.default_rng(config.shuffle_seed)
    tensors = {}
    for name, shape in config.layout.compact_shapes.items():
        values = rng.uniform(-1, 1, shape)
        if name in config.layout.matrices:
            values *= 2 / np.sqrt(shape[1])
        elif name.startswith("copy_head.") or name.endswith(".threshold"):
            values = 0.4 + values / 2
        tensors[name] = values.astype(np.float32)
    return ModelWeights(config, tensors)


def assert_runtime_matches_torch(weights: ModelWeights, text: bytes) -> dict[str, npt.NDArray[np.uint8]]:
    """Check every event and logit of the runtime on `text`, and return the events [L, N] by population name."""
    session = Runtime(weights).new_session()
    tokens = [END_OF_TEXT, *weights.config.tokenizer.encode(text).tolist()]
    logits = []
    events = []
    for token in tokens:
        logits.append(session.step(token))
        events.append(session.get_events())
    levels = {name: np.stack([step[name] for step in events]) for name in weights.config.layout.populations}

    model = SpikingLM.from_weights(weights).double()
    for name, population_levels in levels.items():
        model.get_submodule(name).register_forward_hook(partial(_replay, name, torch.tensor(population_levels)))
    with torch.no_grad():
        expected, _ = model(torch.tensor([tokens]))
    np.testing.assert_allclose(np.stack(logits), expected[0].numpy(), rtol=TOLERANCE, atol=TOLERANCE)
    return levels


def _replay(name: str, levels: Tensor, neurons: LIF, inputs: tuple[Tensor, Tensor], _: object) -> tuple[Tensor, Tensor]:
    """Check that the currents explain the runtime's `levels` [L, N], and return them as the neurons' output."""
    currents, v = inputs
    beta = torch.sigmoid(neurons.leak_logit)
    events = levels.unsqueeze(1).double() * neurons.unit
    for position, (x, event) in enumerate(zip(currents, events, strict=True)):
        margin = TOLERANCE * (1 + x.abs())
        smallest, _ = lif_step(x - margin, v, beta, neurons.threshold, max_event=neurons.max_event)
        largest, _ = lif_step(x + margin, v, beta, neurons.threshold, max_event=neurons.max_event)
        assert ((smallest <= event) & (event <= largest)).all(), f"{name} sent a wrong event at token {position}"
        v = (beta * v + x) * (event == 0)
    return events, v


def generate_greedily(weights: ModelWeights, prompt: Sequence[int], *, num_tokens: int) -> list[int]:
    """Do with the runtime what `generate_in_torch` does."""
    session = Runtime(weights).new_session()
    session.feed(prompt)
    generated: list[int] = []
    while len(generated) < num_tokens and (token := session.sample(Sampler(temperature=0))) != END_OF_TEXT:
        session.step(token, generated=True)
        generated.append(token)
    return generated


@torch.no_grad()
def generate_in_torch(weights: ModelWeights, prompt: Sequence[int], *, num_tokens: int) -> list[int]:
    """Continue the tokens `prompt` with the most likely tokens that keep the text valid UTF-8, until the text ends.

    The torch model has no rule against loops, so it runs without its copy head, and `add_copy_logits` takes its place.
    In float64, it sends the same events on every CPU.
    """
    config = weights.config
    tensors = {name: tensor for name, tensor in weights.tensors.items() if not name.startswith("copy_head.")}
    model = SpikingLM.from_weights(ModelWeights(config.replace(copy_length=0), tensors)).double()
    generated: list[int] = []

    def is_allowed(token: int) -> bool:
        text = config.tokenizer.decode([*generated, token])
        if token == END_OF_TEXT:
            return _is_utf8(text)
        return token < len(config.tokenizer) and _can_be_completed(text)

    output, state = model(torch.tensor([list(prompt)]))
    while len(generated) < num_tokens:
        logits = output[0, -1].numpy()
        if config.copy_length:
            logits = add_copy_logits(weights, logits, [*prompt, *generated], len(generated))
        token = next(filter(is_allowed, np.argsort(-logits, kind="stable").tolist()))
        if token == END_OF_TEXT:
            break
        generated.append(token)
        output, state = model(torch.tensor([[token]]), state)
    return generated


def add_copy_logits(
    weights: ModelWeights, logits: npt.NDArray[np.float64], tokens: Sequence[int], num_generated: int
) -> npt.NDArray[np.float64]:
    """Apply the copy head, with its rule against loops, to the `logits` [V] after a short document.

    `tokens` start with the end-of-text token, and the model has produced the last `num_generated` of them.
    """
    match_logit, decay_logit, gain, damping = (
        weights.tensors[f"copy_head.{name}"].astype(np.float64)
        for name in ("match_logit", "decay_logit", "gain", "damping")
    )
    by_age = list(reversed(tokens))
    lengths = []
    for age in range(len(by_age) - 1):
        length = 0
        while length < weights.config.copy_length and by_age[age + 1 + length] == by_age[length]:
            length += 1
        lengths.append(length)
    longest_repeat = max(lengths[:num_generated], default=0)

    decay = 1 / (1 + np.exp(-decay_logit[0]))
    votes = np.zeros_like(logits)
    for age, length in enumerate(lengths):
        counted_length = length if length > longest_repeat else min(length, 1)
        votes[by_age[age]] += np.exp(match_logit[counted_length]) * decay**age
    return np.asarray(logits + gain * np.log1p(votes * np.exp(-damping * logits)))


def _is_utf8(text: bytes) -> bool:
    return text.decode(errors="ignore").encode() == text


def _can_be_completed(text: bytes) -> bool:
    """Return whether `text` is the start of some valid UTF-8."""
    return any(_is_utf8(text + byte * count) for byte in (b"\x80", b"\xbf") for count in range(4))
