"""The STDP drift that `spikemesh.models.spiking.layers.plasticity` defines, in plain torch.

Initialization should bring it to zero.

Shapes: L tokens, B batch, N postsynaptic neurons, I presynaptic neurons.
"""

from __future__ import annotations

import torch
from torch import Tensor

from spikemesh.models.spiking.layers import StdpWindow


def stdp_drift(pre: Tensor, post: Tensor, window: StdpWindow) -> Tensor:
    """Return the drift per token [N, I] of every pair of neurons, from spikes `pre` [L, B, I] and `post` [L, B, N]."""
    num_samples = post.shape[0] * post.shape[1]
    pre_trace = _compute_trace(pre, window.potentiation_decay)  # p[t]
    post_trace = _compute_trace(post, window.depression_decay)  # q[t]
    previous_post_trace = torch.cat([torch.zeros_like(post_trace[:1]), post_trace[:-1]])
    causal = post.flatten(0, 1).T @ pre_trace.flatten(0, 1)
    anticausal = previous_post_trace.flatten(0, 1).T @ pre.flatten(0, 1)
    return (window.potentiation * causal - window.depression * anticausal) / num_samples


def _compute_trace(spikes: Tensor, decay: float) -> Tensor:
    trace = spikes.clone()
    for t in range(1, len(trace)):
        trace[t] += decay * trace[t - 1]
    return trace
