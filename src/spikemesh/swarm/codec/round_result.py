"""What a training loop hands to its node at the end of a round."""

from __future__ import annotations

from dataclasses import dataclass

from spikemesh.utils.files.scratch import Blob


@dataclass(frozen=True, kw_only=True)
class RoundResult:
    """The compressed result of one round, ready to be published."""

    delta: Blob
    """The sparse, quantized weight change, encoded as bytes (see `spikemesh.swarm.codec.delta`)."""
    weight: int
    """The factor by which every node multiplies `delta` when merging it. The integer `WEIGHT_ONE` means 1.0."""
    num_tokens: int
    """The number of tokens trained on in this round."""
    num_sent: int
    """The number of parameters that the delta changes."""
    is_clipped: bool = False
    """Whether some changes exceeded the range of the fixed-point values, and were sent only in part."""
    loss_change: float | None = None
    """The held-out loss with the weighted delta minus the loss without it, or None if it was not measured."""
    disagrees: bool = False
    """Whether this worker's updates point another way than the others', which suggests different data."""
