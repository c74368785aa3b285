"""Compare the C runtime with the torch module, which defines the model. An edit to that module does not reach C."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.lm.family import Family
from spikemesh.lm.reference import losses_agree, make_reference_tokens, make_reference_weights
from spikemesh.lm.tokenizer import Tokens
from spikemesh.models.spiking.inference.runtime import Runtime
from spikemesh.models.spiking.model.weights import Floats, ModelWeights


def runtime_agrees(family: Family, reference_losses: npt.ArrayLike) -> bool:
    """Return whether the C runtime reproduces the reference losses of a spiking model. This needs no torch."""
    return losses_agree(compute_runtime_losses(family), reference_losses)


def compute_runtime_losses(family: Family) -> Floats:
    """Return the C runtime's counterpart of `compute_reference_losses`."""
    small = family.shrink()
    weights = ModelWeights.from_flat(small.config, make_reference_weights(small))
    return compute_runtime_nats(weights, make_reference_tokens(small))


def compute_runtime_nats(weights: ModelWeights, sequences: Tokens) -> Floats:
    """Return the loss [B, L] of each token of `sequences` [B, L + 1]."""
    session = Runtime(weights).new_session()
    nats = []
    for first, *others in sequences.tolist():
        session.reset()
        session.step(first)
        nats.append([session.score([token]) for token in others])
    return np.array(nats, np.float32)
