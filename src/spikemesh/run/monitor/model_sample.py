"""The file in which a node saves a short text from the merged model and its spikes, for the dashboard."""

from __future__ import annotations

import msgspec

FILE_NAME = "model_sample.json"

MAX_PARAMETERS = 1 << 24
"""Larger models are not sampled, because sampling holds all weights in memory and a node otherwise does not."""


class LayerActivity(msgspec.Struct, frozen=True, kw_only=True):
    """The spikes of one layer of neurons.

    Attributes:
        rate: The fraction of the neurons that fire per token.
        raster: One string for each of a few evenly spaced neurons, with one digit per token of text: 0 for
            silence, and 1 to 3 for a small, medium or large event.
    """

    name: str
    num_neurons: int
    rate: float
    raster: tuple[str, ...]


class ModelSample(msgspec.Struct, frozen=True, kw_only=True):
    """Text from the merged model with this digest and number of updates. The text is untrusted.

    `layers` has only a few evenly spaced layers of a deep model, and none unless the C runtime has computed it.
    `has_code` is False if there is no text because this machine cannot compute the run's model.
    """

    digest: str
    num_updates: int
    text: str
    layers: tuple[LayerActivity, ...]
    has_code: bool = True
