"""A copy head: it raises the logits of bytes that followed earlier occurrences of the current context.

For example, if the text contains "spiking" and now ends in "spik", the head raises the logit of "i".

At each token t, the head compares the text up to t with the text up to t - d, for every distance d up to `COPY_WINDOW`.
Let n[t, d] be the number of final bytes that the two have in common, capped at a maximum match length K. If
n[t, d] > 0, there is a *match*, which votes for the byte that came next in the earlier text. Longer and closer matches
can get more weight, and the logit of a byte x grows with its share of the votes:

    weight[t, d] = exp(match_logit[n[t, d]]) * decay**d, or 0 if n[t, d] = 0
    logits[t, x] = gain * (sum of weight[t, d] where token[t - d + 1] == x) / (exp(prior) + sum of weight[t, d])

The head learns only K + 3 numbers. `match_logit` holds one log weight per match length, `decay` discounts distant
matches, `prior` damps the output while the matches are weak, and `gain` scales the output. The output stays between 0
and `gain`, however often the text repeats itself. The stored parameters are logit(decay) and gain / `COPY_GAIN_SCALE`.

The head plays the role of the induction heads that transformers develop late in training (Olsson et al. 2022), and of
the match model in compressors such as PAQ.

Shapes: T context tokens, B batch, D distances, K maximum match length.
"""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from spikemesh.lm.layers.compiled import CompiledCopyHead, has_kernels
from spikemesh.lm.layers.connectivity import COPY_GAIN_SCALE, COPY_WINDOW, MAX_MATCH_LOGIT, MIN_LOG_PRIOR
from spikemesh.lm.layers.functional import call_with_recomputation

NUM_BYTES = 256
CHUNK_TOKENS = 256
"""Tokens that the torch implementation processes at once. Peak memory grows with `CHUNK_TOKENS * COPY_WINDOW`."""
MATCH_LOGIT_RANGE = -4.0, 2.0
"""Initial log weights of the shortest and the longest match. Those of other lengths are interpolated linearly."""
INITIAL_DECAY = 0.998
"""Initial factor by which a match's weight shrinks per token of distance."""
INITIAL_GAIN = 0.25


class CopyHead(nn.Module):
    """Copy head whose output is added to a model's logits. The module docstring has the equations.

    Args:
        max_match: Longest suffix that is compared, in bytes (K).
    """

    def __init__(self, max_match: int) -> None:
        super().__init__()
        self.match_logit = nn.Parameter(torch.linspace(*MATCH_LOGIT_RANGE, max_match))
        """Log weight of a match of length 1 to K."""
        self.decay_logit = nn.Parameter(torch.tensor([math.log(INITIAL_DECAY / (1 - INITIAL_DECAY))]))
        self.prior = nn.Parameter(torch.zeros(1))
        """Matches have little effect on the output until their total weight approaches exp(prior)."""
        self.gain = nn.Parameter(torch.tensor([INITIAL_GAIN]))

    def forward(self, tokens: Tensor, num_steps: int, num_generated: int = 0) -> Tensor:
        """Compute the copy logits [num_steps, B, 256] at the last `num_steps` positions.

        Args:
            tokens: The context [T, B]. Positions before the start of a text hold -1.
            num_steps: Number of positions, at the end of `tokens`, that get an output.
            num_generated: How many of the last tokens the model generated itself. Matches within these tokens are
                ignored, so that the model does not repeat its own output. A match before these tokens counts only if it
                is longer than all ignored matches. This keeps the model from copying a passage twice: once the passage
                has been copied, the match in the original is no longer than the ignored match in the copy.
        """
        weight, decay, prior, gain = self.compute_factors(len(tokens))
        if has_kernels(weight) and not num_generated:
            logits: Tensor = CompiledCopyHead.apply(tokens, num_steps, weight, decay, prior, gain)  # type: ignore[no-untyped-call]
            return logits
        first = len(tokens) - num_steps
        args = (num_generated, weight, decay, prior, gain)
        # A chunk is the context up to its end, and the number of its steps. Only the last chunk may have fewer steps.
        ends = [*range(first + CHUNK_TOKENS, len(tokens), CHUNK_TOKENS), len(tokens)]
        chunks = [(tokens[:end], (end - first - 1) % CHUNK_TOKENS + 1) for end in ends]
        return torch.cat([call_with_recomputation(compute_copy_logits, *chunk, *args) for chunk in chunks])

    def compute_factors(self, num_tokens: int) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Return the weights by match length [K + 1], the decays by distance [D], the prior and the gain."""
        distances = torch.arange(1, max(1, min(COPY_WINDOW, num_tokens - 1)) + 1, device=self.gain.device)
        weight = torch.cat([self.match_logit.new_zeros(1), torch.exp(self.match_logit.clamp_max(MAX_MATCH_LOGIT))])
        decay = torch.sigmoid(self.decay_logit) ** distances
        prior = torch.exp(self.prior.clamp_min(MIN_LOG_PRIOR))
        return weight, decay, prior, COPY_GAIN_SCALE * self.gain


def compute_copy_logits(tokens: Tensor, num_steps: int, num_generated: int, *params: Tensor) -> Tensor:
    """Compute the logits in plain torch, for all steps and distances at once, from `CopyHead.compute_factors`."""
    weight, decay, prior, gain = params
    max_match = len(weight) - 1
    batch = tokens.shape[1]
    # A match can start up to `max_match - 1` tokens before the first step, so those positions are compared too.
    history = _look_back(tokens, min(len(tokens), num_steps + max_match - 1), len(decay))
    match_lengths = _measure_matches(history, max_match)
    if num_generated:
        match_lengths = match_lengths * (match_lengths > match_lengths[:, :num_generated].amax(1, keepdim=True))
    # The backward pass of `weight[match_lengths]` would add millions of numbers to the same K elements, which a GPU
    # does one at a time. Gathering from one view of the weights per step and batch row spreads these additions out.
    weights = weight.unsqueeze(1).expand(len(history), -1, batch).gather(1, match_lengths.long())
    scores = (weights * decay.unsqueeze(1))[-num_steps:]
    scores = scores * (gain / (prior + scores.sum(1, keepdim=True)))
    next_tokens = history[-num_steps:, :-1].clamp_min(0).long()
    logits = scores.new_zeros(num_steps, batch, NUM_BYTES)
    return logits.scatter_add(2, next_tokens.transpose(1, 2), scores.transpose(1, 2))


def _look_back(tokens: Tensor, num_positions: int, max_distance: int) -> Tensor:
    """Return token[t - d] for the last positions t and d in 0..D, as int16 [positions, D + 1, B], padded with -1."""
    padded = torch.cat([tokens.new_full((max_distance, tokens.shape[1]), -1), tokens]).to(torch.int16)
    return padded.unfold(0, max_distance + 1, 1)[-num_positions:].transpose(1, 2).flip(1).contiguous()


def _measure_matches(history: Tensor, max_match: int) -> Tensor:
    """Return the match lengths n[t, d] as int16 [positions, D, B], given the result of `_look_back`."""
    current = history[:, :1]
    earlier = history[:, 1:]
    is_equal = (earlier == current) & (current >= 0)
    match_lengths = is_equal.to(torch.int16)
    still_matching = is_equal
    for shift in range(1, min(max_match, len(history))):
        still_matching = is_equal[shift:] & still_matching[:-1]
        match_lengths[shift:] += still_matching
    return match_lengths
