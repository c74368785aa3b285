"""What a training loop and its node hand each other after a step, and at the end of a round."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from spikemesh.utils.files.scratch import Blob


@dataclass(frozen=True, kw_only=True)
class StepReport:
    """What the training loop reports about one step of its optimizer.

    Attributes:
        loss: The training loss, if the loop knows it.
        num_tokens: The number of tokens in the batch.
        num_bytes: The size of their text, if the loop knows it.
        metrics: Any further numbers to show, by a name in snake case. A name such as `spike_rate/LAYER`, which has a
            group, appears only in the curves.
        gradient_norm: The norm before clipping.
    """

    loss: float | None
    num_tokens: int
    num_bytes: int = 0
    metrics: Mapping[str, float] = field(default_factory=dict)
    learning_rate: float | None = None
    gradient_norm: float | None = None


class Participation(NamedTuple):
    """How many workers train, and how far they got ahead while this node trained one round.

    Attributes:
        num_workers: The number of workers that have published recently, including this one and the guests in
            aggregates.
        staleness: The number of extra rounds that the average active worker finished during this node's round. It is 0
            if they published at most one update each, and 2 if they published three each. The average is rounded
            down, so that timing jitter does not count as staleness.
    """

    num_workers: int
    staleness: float


@dataclass(frozen=True, kw_only=True)
class RoundResult:
    """The compressed result of one round or of one of its fragments, ready to be published."""

    delta: Blob
    """The weight change, in the format of the round's policy. A member's is that of `swarm.codec.delta`."""
    weight: int
    """The factor by which every node multiplies `delta` when merging it. The integer `WEIGHT_ONE` means 1.0."""
    num_tokens: int
    """The number of tokens trained on in this round."""
    step: int = 0
    """The number of steps that the worker had taken in all when the round ended."""
    is_clipped: bool = False
    """Whether some changes exceeded the range of the fixed-point values, and were sent only in part."""
    is_merged_directly: bool = True
    """Whether nodes add `delta` to their weights as it is. Only then can the worker measure its effect on the loss."""
    loss_change: float | None = None
    """The held-out loss with the weighted delta minus the loss without it, or None if it was not measured."""
    disagrees: bool = False
    """Whether this worker's updates point another way than the others', which suggests different data."""
    fragment: int = 0
    """The part of the model that `delta` holds, if the policy sends it in fragments."""
