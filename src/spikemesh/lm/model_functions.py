"""The functions through which a run evaluates, samples and loads the spiking model. Only loading needs torch."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.diloco.model_functions import make_weight_rule
from spikemesh.lm.evaluator import check_eval_data, make_evaluator
from spikemesh.lm.loading import load_model_file, read_model_config
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.monitor.model_sample import LayerActivity, ModelSample
from spikemesh.swarm.crdt import Genesis

NUM_BYTES = 240
TEMPERATURE = 0.6
RASTER_BYTES = 120
RASTER_NEURONS = 32
RASTER_LAYERS = 8


def sample_model(genesis: Genesis, theta: npt.NDArray[np.float32], digest: bytes, num_updates: int) -> ModelSample:
    """Sample the model whose flat parameter vector is `theta`. This does not import torch.

    Raises:
        InvalidData: If the run's model is not one that this version of spikemesh can build.
    """
    from spikemesh.lm.inference.watch import watch
    from spikemesh.lm.model import ModelWeights

    config, tensors = ModelWeights.from_flat(read_model_config(genesis), theta)
    with np.errstate(all="ignore"):  # A poisoned model can overflow.
        trace = watch(config, tensors, b"", num_bytes=NUM_BYTES, temperature=TEMPERATURE, seed=num_updates)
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
    return ModelSample(digest=digest.hex(), num_updates=num_updates, text=text, layers=layers)


def _encode_raster(spikes: npt.NDArray[np.uint8]) -> tuple[str, ...]:
    digits = np.minimum(spikes[:RASTER_BYTES, _spread(spikes.shape[1], RASTER_NEURONS)], 9) + ord("0")
    return tuple(neuron.tobytes().decode() for neuron in digits.T)


def _spread(size: int, limit: int) -> list[int]:
    """Return at most `limit` evenly spaced indices below `size`."""
    count = min(size, limit)
    return [index * size // count for index in range(count)]


SPIKING_MODEL = ModelFunctions(
    check_eval_data=check_eval_data,
    make_evaluator=make_evaluator,
    make_weight_rule=make_weight_rule,
    sample=sample_model,
    load=load_model_file,
)
