"""The STDP drift that `spikemesh.models.spiking.layers.plasticity` defines, in plain torch.

Initialization should bring it to zero.

Shapes: L tokens, B batch, N postsynaptic neurons, I presynaptic neurons.
"""

from __future__ import annotations

import torch
from torch import Tensor

from spikemesh.models.spiking.layers import StdpWindow


def compute_pre_trace(spikes: Tensor, window: StdpWindow) -> Tensor:
    """Return the presynaptic trace p[t] of `spikes` [L, B, I], in the same shape."""
    return _compute_trace(spikes, window.potentiation_decay)


def compute_post_trace(spikes: Tensor, window: StdpWindow) -> Tensor:
    """Return the previous step's postsynaptic trace q[t-1] of `spikes` [L, B, N]. It is zero at t = 0."""
    trace = _compute_trace(spikes, window.depression_decay)
    return torch.cat([torch.zeros_like(trace[:1]), trace[:-1]])


def stdp_drift(pre: Tensor, post: Tensor, window: StdpWindow) -> Tensor:
    """Return the drift per token [N, I] of every pair of neurons, from spikes `pre` [L, B, I] and `post` [L, B, N]."""
    num_samples = post.shape[0] * post.shape[1]
    causal = post.flatten(0, 1).T @ compute_pre_trace(pre, window).flatten(0, 1)
    anticausal = compute_post_trace(post, window).flatten(0, 1).T @ pre.flatten(0, 1)
    return (window.potentiation * causal - window.depression * anticausal) / num_samples


def _compute_trace(spikes: Tensor, decay: float) -> Tensor:
    trace = spikes.clone()
    for t in range(1, len(trace)):
        trace[t] += decay * trace[t - 1]
    return trace
