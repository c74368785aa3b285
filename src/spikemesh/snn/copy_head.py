"""Recall: what followed earlier, where the text agreed with its last bytes.

Each earlier place of the text is compared with its end. The more bytes agree, the more counts what followed there, and
places that are far away may count less. With n[t, d] the number of last bytes that agree, at most K, between the text
up to token t and the text up to the token d before it:

    weight[t, d] = exp(agreement[n[t, d]]) * decay**d, or 0 where none agrees
    recalled[t][x] = gain * sum of weight[t, d] where token[t - d + 1] == x / (exp(prior) + sum of weight[t, d])

What is recalled is thus a share of the logits between 0 and `gain`, however often a text repeats itself. Transformers
learn to do the same, late, in what is called induction heads (Olsson et al. 2022); compressors look for such matches.
Here the text itself is the memory, of `SPAN` tokens, and K + 3 numbers are learned.

Shapes: T tokens that are known, L last ones of them for which something is recalled, B batch, D distance.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from spikemesh.snn.compiled import CompiledRecall, has_kernels
from spikemesh.snn.connectivity import GAIN_UNIT, LEAST_PRIOR, MOST_AGREEMENT, SPAN

NUM_BYTES = 256
STRETCH = 256
"""Tokens that are compared at once in torch: their memory is this times the distances."""


class Recall(nn.Module):
    """`forward(tokens [T, B], num_steps) -> a part of the logits [num_steps, B, 256]`: of the last tokens.

    Of these, a model that goes on has written the last `num_written` itself. What followed is recalled only where more
    bytes agree than anywhere in those: neither what it wrote, nor what it has repeated already.
    """

    def __init__(self, longest: int) -> None:
        super().__init__()
        self.agreement = nn.Parameter(torch.zeros(longest))
        """Logarithm of how much a place counts where 1, 2 .. K bytes agree."""
        self.decay_logit = nn.Parameter(torch.zeros(1))
        self.prior = nn.Parameter(torch.zeros(1))
        """Logarithm of what is added below the fraction line: how much must be remembered before it counts."""
        self.gain = nn.Parameter(torch.zeros(1))

    def forward(self, tokens: Tensor, num_steps: int, num_written: int = 0) -> Tensor:
        """Token -1 is none, before a text begins."""
        distances = torch.arange(1, max(1, min(SPAN, len(tokens) - 1)) + 1, device=tokens.device)
        weight = torch.cat([self.agreement.new_zeros(1), torch.exp(self.agreement.clamp_max(MOST_AGREEMENT))])
        decayed = torch.sigmoid(self.decay_logit) ** distances
        prior, gain = torch.exp(self.prior.clamp_min(LEAST_PRIOR)), GAIN_UNIT * self.gain
        if has_kernels(weight) and not num_written:
            recalled: Tensor = CompiledRecall.apply(tokens, num_steps, weight, decayed, prior, gain)  # type: ignore[no-untyped-call]
            return recalled
        first, numbers = len(tokens) - num_steps, (weight, decayed, prior, gain)
        ends = [*range(first + STRETCH, len(tokens), STRETCH), len(tokens)]
        parts = [self._recalled(tokens[:end], (end - first - 1) % STRETCH + 1, num_written, *numbers) for end in ends]
        return torch.cat(parts)

    def _recalled(self, tokens: Tensor, num_steps: int, num_written: int, *numbers: Tensor) -> Tensor:
        """All steps and distances at once."""
        weight, decayed, prior, gain = numbers
        longest = len(self.agreement)
        first = max(0, len(tokens) - num_steps - longest + 1)  # what agreed before counts too
        now = torch.arange(first, len(tokens), device=tokens.device)
        then = now.unsqueeze(1) - torch.arange(1, len(decayed) + 1, device=tokens.device)
        earlier = tokens[then.clamp_min(0)]  # [., D, B]
        same = (earlier == tokens[first:].unsqueeze(1)) & (then >= 0).unsqueeze(2) & (earlier >= 0)
        agreed, so_far = same.long(), same
        for _ in range(1, longest):
            so_far = same & torch.cat([torch.zeros_like(so_far[:1]), so_far[:-1]])
            agreed = agreed + so_far
        if num_written:
            agreed = agreed * (agreed > agreed[:, :num_written].amax(1, keepdim=True))
        each = (weight[agreed] * decayed.unsqueeze(1))[-num_steps:]
        each = each * (gain / (prior + each.sum(1, keepdim=True)))
        followers = tokens[(then + 1).clamp_min(0)][-num_steps:].clamp_min(0)
        recalled = each.new_zeros(num_steps, tokens.shape[1], NUM_BYTES)
        return recalled.scatter_add(2, followers.transpose(1, 2), each.transpose(1, 2))
