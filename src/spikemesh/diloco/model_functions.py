"""What a run can do with an attached model, whose code only the user's training script has. This needs no torch.

A node receives all that it knows about its model as a `ModelFunctions`. `ATTACHED_MODEL` cannot evaluate, sample or
load the model. It has only the rule by which a sealer weights the update of a guest (a worker without an invite).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NoReturn

from spikemesh.diloco.outer.config import OuterConfig
from spikemesh.diloco.outer.step import compute_update_weight
from spikemesh.errors import ModelMismatch
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.swarm.crdt import Genesis

ATTACHED = "attached"
"""`Genesis.architecture` of a run whose model is defined by its users' own code, through `spikemesh.attach`."""


def make_weight_rule(genesis: Genesis) -> Callable[[int], int]:
    """Return the function that maps the number of workers to the weight of an update in this run."""
    topk_fraction = OuterConfig.from_dict(genesis.outer).topk_fraction
    return partial(compute_update_weight, topk_fraction)


def refuse_attached_model() -> NoReturn:
    """Raise the error for an operation that needs the model's code."""
    raise ModelMismatch(
        "this needs one of spikemesh's own spiking models, but the run trains a PyTorch model through "
        "`spikemesh.attach`. Only your own code can load its weights.",
        hint="Save them with `spikemesh export FOLDER -o model.safetensors`.",
    )


ATTACHED_MODEL = ModelFunctions(architecture=ATTACHED, make_weight_rule=make_weight_rule)
