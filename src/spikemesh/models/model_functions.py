"""The functions through which a node evaluates, samples and loads the spiking model. Importing them needs no torch.

`run` must not import `lm`, so it receives them as `LANGUAGE_MODEL`. The sample is for the dashboard: a short generated
text, and a *raster* that shows which neurons fired at each of its tokens.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from spikemesh.lm.evaluator import check_eval_data, make_evaluator
from spikemesh.lm.pooling import make_pooling_model
from spikemesh.lm.registry import has_family
from spikemesh.lm.validation import make_scorer
from spikemesh.models.loading import load_model_file, read_model_config
from spikemesh.models.spiking.inference.shading import shade_events, spread_indices
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.monitor.model_sample import LayerActivity, ModelSample
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.units import BITS_PER_BYTE

NUM_BYTES = 240
TEMPERATURE = 0.6
RASTER_TOKENS = 120
RASTER_NEURONS = 32
RASTER_LAYERS = 8
"""The raster covers the first `RASTER_TOKENS` tokens, and evenly spaced neurons of evenly spaced layers."""


def sample_model(genesis: Genesis, theta: npt.NDArray[np.float32], digest: bytes, num_updates: int) -> ModelSample:
    """Sample the model whose flat parameter vector is `theta`. `digest`, the model's hash, labels the sample.

    Raises:
        InvalidData: If the run's model is not one that this version of spikemesh can build.
    """
    from spikemesh.models.spiking.inference.watch import watch
    from spikemesh.models.spiking.model import ModelWeights

    weights = ModelWeights.from_flat(read_model_config(genesis), theta)
    trace = watch(weights, b"", num_bytes=NUM_BYTES, temperature=TEMPERATURE, seed=num_updates)
    names = list(trace.spikes)
    layers = []
    for index in spread_indices(len(names), RASTER_LAYERS):
        name = names[index]
        levels = trace.spikes[name]
        # The raster has a string for each of a few neurons, with one digit per token: 0 (silent) to 3 (strong).
        neurons = spread_indices(levels.shape[1], RASTER_NEURONS)
        digits = shade_events(levels)[:RASTER_TOKENS, neurons] + ord("0")
        raster = tuple(neuron.tobytes().decode() for neuron in digits.T)
        layers.append(LayerActivity(name=name, num_neurons=levels.shape[1], rate=trace.rates[name], raster=raster))
    text = trace.text.decode(errors="replace")
    return ModelSample(digest=digest.hex(), num_updates=num_updates, text=text, layers=tuple(layers))


LANGUAGE_MODEL = ModelFunctions(
    applies_to=has_family,
    loss_unit=BITS_PER_BYTE,
    check_eval_data=check_eval_data,
    make_evaluator=make_evaluator,
    make_scorer=make_scorer,
    make_pooling_model=make_pooling_model,
    sample=sample_model,
    load=load_model_file,
)
