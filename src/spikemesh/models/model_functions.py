"""The functions through which a node evaluates, samples and loads a language model. Importing them needs no torch.

`run` must not import `lm`, so it receives them as `LANGUAGE_MODEL`. The sample is for the dashboard: a short generated
text, and for the spiking model a *raster* that shows which neurons fired at each of its tokens.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from spikemesh.errors import MissingPackage, ModelMismatch
from spikemesh.lm.evaluator import check_eval_data, make_evaluator
from spikemesh.lm.presets import read_preset
from spikemesh.lm.reference import check_reference
from spikemesh.lm.registry import has_family
from spikemesh.lm.sampling import ModuleSampler
from spikemesh.lm.validation import make_scorer
from spikemesh.models.loading import ARCHITECTURE, load_model_file
from spikemesh.models.spiking.inference.shading import shade_events, spread_indices
from spikemesh.notices import Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.usage import Costs
from spikemesh.run.model_functions import DatasetRequest, ModelFunctions
from spikemesh.run.monitor.model_sample import LayerActivity, ModelSample
from spikemesh.swarm.crdt import Genesis, Roster
from spikemesh.swarm.extension import Extension
from spikemesh.utils.system.cards import select_card
from spikemesh.utils.units import BITS_PER_BYTE

if TYPE_CHECKING:
    from spikemesh.swarm.node import Node

NUM_BYTES = 240
TEMPERATURE = 0.6
MAX_CONTEXT_TOKENS = 64
"""A model that is not recurrent reads its context again for each token, and a node that stops waits for its sample."""
RASTER_TOKENS = 120
RASTER_NEURONS = 32
RASTER_LAYERS = 8
"""The raster covers the first `RASTER_TOKENS` tokens, and evenly spaced neurons of evenly spaced layers."""


def sample_model(genesis: Genesis, theta: npt.NDArray[np.float32], digest: bytes, num_updates: int) -> ModelSample:
    """Sample the model whose flat parameter vector is `theta`. `digest`, the model's hash, labels the sample.

    Raises:
        InvalidData: If the run's model is not one that this version of spikemesh can build.
    """
    sample = ModelSample(digest=digest.hex(), num_updates=num_updates, text="", layers=())
    try:
        text, layers = _generate(genesis, theta, seed=num_updates)
    except (ModelMismatch, MissingPackage):
        return replace(sample, has_code=False)
    return replace(sample, text=text.decode(errors="replace"), layers=tuple(layers))


def _generate(genesis: Genesis, theta: npt.NDArray[np.float32], *, seed: int) -> tuple[bytes, list[LayerActivity]]:
    from spikemesh.models.spiking.inference.check import runtime_agrees
    from spikemesh.models.spiking.inference.watch import watch
    from spikemesh.models.spiking.model import ModelWeights

    preset = read_preset(genesis)
    family = preset.family
    if family.name != ARCHITECTURE or not runtime_agrees(family, genesis.reference_losses):
        check_reference(family, genesis)
        from spikemesh.lm.train.evaluation import load_on_cpu

        sampler = ModuleSampler(load_on_cpu(family, theta), min(preset.train.seq_len, MAX_CONTEXT_TOKENS))
        return bytes(sampler.sample(b"", num_bytes=NUM_BYTES, temperature=TEMPERATURE, seed=seed)), []

    weights = ModelWeights.from_flat(family.config, theta)
    trace = watch(weights, b"", num_bytes=NUM_BYTES, temperature=TEMPERATURE, seed=seed)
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
    return trace.text, layers


def _make_extension(node: Node, config: NodeConfig, is_serving: bool) -> Extension:
    if not node.ledger.genesis.is_public:
        return Extension()
    from spikemesh.lm.public import make_extension  # A private run does without `spikemesh.public`.

    return make_extension(node, config, is_serving=is_serving)


# The next two modules are slow to import, and only a few of the admin's commands need them.


def _describe_new_dataset(genesis: Genesis, config: NodeConfig, request: DatasetRequest) -> tuple[bytes, list[Notice]]:
    from spikemesh.lm.steering import describe_new_dataset

    return describe_new_dataset(genesis, config, request)


def _estimate_typical_costs(roster: Roster) -> Costs:
    from spikemesh.lm.plan.usage import estimate_typical_costs

    return estimate_typical_costs(roster)


LANGUAGE_MODEL = ModelFunctions(
    applies_to=has_family,
    loss_unit=BITS_PER_BYTE,
    select_card=select_card,
    check_eval_data=check_eval_data,
    make_evaluator=make_evaluator,
    make_scorer=make_scorer,
    make_extension=_make_extension,
    describe_new_dataset=_describe_new_dataset,
    estimate_typical_costs=_estimate_typical_costs,
    sample=sample_model,
    load=load_model_file,
)
