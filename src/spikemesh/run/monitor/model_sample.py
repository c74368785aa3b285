"""Generate a short text from a run's merged model and record its spikes, for the dashboard."""

from __future__ import annotations

import msgspec
import numpy as np
import numpy.typing as npt

from spikemesh.lm.loading import read_model_config
from spikemesh.swarm.crdt import Genesis

FILE_NAME = "model_sample.json"

MAX_PARAMETERS = 1 << 24
"""Larger models are not sampled, because sampling holds all weights in memory and a node otherwise does not."""

NUM_BYTES = 240
TEMPERATURE = 0.6
RASTER_BYTES, RASTER_NEURONS, RASTER_LAYERS = 120, 32, 8


class LayerActivity(msgspec.Struct, frozen=True, kw_only=True):
    """The spikes of one layer of neurons.

    Attributes:
        rate: The mean number of spikes per neuron and byte.
        raster: One string for each of `RASTER_NEURONS` evenly spaced neurons, with one digit per byte of text: the
            number of spikes. It is empty for all but `RASTER_LAYERS` evenly spaced layers.
    """

    name: str
    num_neurons: int
    rate: float
    raster: tuple[str, ...]


class ModelSample(msgspec.Struct, frozen=True, kw_only=True):
    """Text from the merged model with this digest and number of updates. The text is untrusted."""

    digest: str
    num_contributions: int
    text: str
    layers: tuple[LayerActivity, ...]


def can_sample(genesis: Genesis) -> bool:
    return not genesis.is_attached and genesis.num_coordinates <= MAX_PARAMETERS


def sample_model(
    genesis: Genesis, theta: npt.NDArray[np.float32], digest: bytes, num_contributions: int
) -> ModelSample:
    """Sample the model whose flat parameter vector is `theta`. This does not import torch.

    Raises:
        InvalidData: If the run's model is not one that this version of spikemesh can build.
    """
    from spikemesh.lm.inference.watch import watch
    from spikemesh.lm.model import ModelWeights

    config, tensors = ModelWeights.from_flat(read_model_config(genesis), theta)
    with np.errstate(all="ignore"):  # A poisoned model can overflow.
        trace = watch(config, tensors, b"", num_bytes=NUM_BYTES, temperature=TEMPERATURE, seed=num_contributions)
    drawn = set(_spread(len(trace.spikes), RASTER_LAYERS))
    layers = tuple(
        LayerActivity(
            name=name,
            num_neurons=spikes.shape[1],
            rate=trace.rates[name],
            raster=_encode_raster(spikes[trace.prompt_length :]) if index in drawn else (),
        )
        for index, (name, spikes) in enumerate(trace.spikes.items())
    )
    text = trace.text[trace.prompt_length :].decode(errors="replace")
    return ModelSample(digest=digest.hex(), num_contributions=num_contributions, text=text, layers=layers)


def _encode_raster(spikes: npt.NDArray[np.uint8]) -> tuple[str, ...]:
    digits = np.minimum(spikes[:RASTER_BYTES, _spread(spikes.shape[1], RASTER_NEURONS)], 9) + ord("0")
    return tuple(neuron.tobytes().decode() for neuron in digits.T)


def _spread(size: int, limit: int) -> list[int]:
    """Return at most `limit` evenly spaced indices below `size`."""
    count = min(size, limit)
    return [index * size // count for index in range(count)]
