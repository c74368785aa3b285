"""A copy head: it raises the logits of tokens that have recently occurred in the same document.

For example, if the text contains "Captain Flint" and now ends in "Captain", the head raises the logit of " Flint" a
lot, and those of the text's other tokens a little.

Each of the last `COPY_WINDOW` tokens since the end-of-text token *votes* for itself. Its *age* is the number of tokens
after it. Its *match length* n says how many of the tokens before it equal the latest ones, up to a maximum K:

    votes[x]  = sum of exp(match_logit[n]) * decay**age over the occurrences of the token x
    output[x] = logit[x] + gain * log(1 + votes[x] * exp(-damping * logit[x]))

The head learns only K + 4 numbers. With `damping = 0`, it multiplies a token's probability by a factor. With
`damping = gain = 1`, it adds the votes to exp(logit), as the continuous cache of Grave, Joulin & Usunier (2017) does,
so that even a very unlikely name can be repeated. Trained models lie in between.

The head plays the role of the induction heads that transformers develop late in training (Olsson et al. 2022), and of
the match model in compressors such as PAQ.

Shapes: T context tokens, L tokens that get logits, B batch, V vocabulary, W ages, K maximum match length.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn

from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.layers.compiled import CompiledCopyHead, Draw, has_kernels, matches_torch
from spikemesh.models.spiking.layers.connectivity import COPY_CHUNK_TOKENS, COPY_WINDOW, MAX_COPY_EXPONENT
from spikemesh.models.spiking.layers.functional import call_with_recomputation
from spikemesh.models.spiking.layers.fused.check import Case


class Factors(NamedTuple):
    """The numbers in the copy head's equations, as computed from its parameters."""

    weight: Tensor
    """The strength of a vote by its match length [K + 1]."""
    decay: Tensor
    """The factor on that strength by age [W]."""
    gain: Tensor
    damping: Tensor


class CopyHead(nn.Module):
    """Raises the logits of recent tokens. The module docstring has the equations.

    The initial parameters are about those that small models learn, on prose as on code.

    Args:
        max_match: The maximum match length K, in tokens. Longer matches get the same weight.
    """

    def __init__(self, max_match: int) -> None:
        super().__init__()
        match_logits = 2.2 + 2 * torch.arange(1.0, max_match + 1).log()
        self.match_logit = nn.Parameter(torch.cat([torch.tensor([-2.0]), match_logits]))
        """The log weight of a vote with the match length 0 to K."""
        self.decay_logit = nn.Parameter(torch.tensor([5.5]))
        self.gain = nn.Parameter(torch.tensor([0.8]))
        self.damping = nn.Parameter(torch.tensor([0.7]))

    def forward(self, logits: Tensor, tokens: Tensor) -> Tensor:
        """Raise the `logits` [L, B, V] that a model has computed after each of the last L `tokens` [T, B]."""
        factors = self.compute_factors(len(tokens))
        if has_kernels(logits, factors.weight) and matches_torch(_list_cases):
            output: Tensor = CompiledCopyHead.apply(logits, tokens, *factors)  # type: ignore[no-untyped-call]
            return output
        outputs = []
        end = len(tokens) - len(logits)
        for chunk in torch.split(logits, COPY_CHUNK_TOKENS):
            end += len(chunk)
            outputs.append(call_with_recomputation(compute_copy_head, chunk, tokens[:end], *factors))
        return torch.cat(outputs)

    def compute_factors(self, num_tokens: int) -> Factors:
        """Return the factors for a context of `num_tokens` tokens."""
        ages = torch.arange(min(COPY_WINDOW, num_tokens), device=self.gain.device)
        weight = torch.exp(self.match_logit.clamp_max(MAX_COPY_EXPONENT))
        decay = torch.sigmoid(self.decay_logit) ** ages
        return Factors(weight, decay, self.gain, self.damping)


def compute_copy_head(
    logits: Tensor, tokens: Tensor, weight: Tensor, decay: Tensor, gain: Tensor, damping: Tensor
) -> Tensor:
    """Compute `CopyHead.forward` in plain torch, for all steps and ages at once."""
    num_steps, batch_size, _ = logits.shape
    max_match = len(weight) - 1
    # A match can start up to `max_match - 1` tokens before the first step, so those positions are compared too.
    history = _look_back(tokens, min(len(tokens), num_steps + max_match - 1), len(decay))
    match_lengths = _measure_matches(history, max_match)[-num_steps:]
    voters = history[-num_steps:, :-1]
    is_in_document = (voters == END_OF_TEXT).cumsum(1, dtype=torch.int32) == 0
    # The backward pass of `weight[match_lengths]` would add millions of numbers to the same K elements, which a GPU
    # does one at a time. Gathering from one view of the weights per step and batch row spreads these additions out.
    weights = weight.unsqueeze(1).expand(num_steps, -1, batch_size).gather(1, match_lengths.long())
    strengths = weights * decay.unsqueeze(1) * is_in_document
    votes = strengths.new_zeros(logits.shape).scatter_add(2, voters.long().mT, strengths.mT)
    # Converting half-precision logits here, instead of at each use, rounds their gradient only once.
    return raise_logits(logits.to(votes.dtype), votes, gain, damping)


def raise_logits(logits: Tensor, votes: Tensor, gain: Tensor, damping: Tensor) -> Tensor:
    """Combine `logits` and `votes` of the same shape."""
    exponents = (-damping * logits).clamp(-MAX_COPY_EXPONENT, MAX_COPY_EXPONENT)
    return logits + gain * torch.log1p(votes * exponents.exp())


def _list_cases(random: Draw) -> list[Case]:
    tokens = torch.tensor([[*b"spike", END_OF_TEXT, *b"a spike, spikes"]], device="cpu").T
    inputs = random(20, 1, END_OF_TEXT + 1), tokens, *(random(size).exp() for size in (4, len(tokens), 1, 1))
    kernel: Callable[..., Tensor] = CompiledCopyHead.apply
    return [Case("copy_head", lambda *x: [kernel(*x)], lambda *x: [compute_copy_head(*x)], inputs)]


def _look_back(tokens: Tensor, num_positions: int, max_age: int) -> Tensor:
    """Return token[t - age] for the last positions t and each age in 0..W, as int32 [positions, W + 1, B]."""
    padded = torch.cat([tokens.new_full((max_age, tokens.shape[1]), END_OF_TEXT), tokens]).to(torch.int32)
    return padded.unfold(0, max_age + 1, 1)[-num_positions:].transpose(1, 2).flip(1).contiguous()


def _measure_matches(history: Tensor, max_match: int) -> Tensor:
    """Return the match lengths as int16 [positions, W, B], given the result of `_look_back`."""
    is_equal = history[:, 1:] == history[:, :1]
    match_lengths = is_equal.to(torch.int16)
    still_matching = is_equal
    for shift in range(1, min(max_match, len(history))):
        still_matching = is_equal[shift:] & still_matching[:-1]
        match_lengths[shift:] += still_matching
    return match_lengths
