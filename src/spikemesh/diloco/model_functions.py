"""What a run can do with an attached model, whose code only the user's training script has. This needs no torch.

A node receives all that it knows about its model as a `ModelFunctions`. `ATTACHED_MODEL` cannot evaluate, sample or
load the model.
"""

from __future__ import annotations

from typing import NoReturn

from spikemesh.errors import ModelMismatch
from spikemesh.run.model_functions import ModelFunctions

ATTACHED = "attached"
"""`Genesis.architecture` of a run whose model is defined by its users' own code, through `spikemesh.attach`."""


def refuse_attached_model() -> NoReturn:
    """Raise the error for an operation that needs the model's code."""
    raise ModelMismatch(
        "this needs a run that `spikemesh init` has created, but this one trains a PyTorch model through "
        "`spikemesh.attach`. Only your own code can load its weights.",
        hint="Save them with `spikemesh export FOLDER`.",
    )


ATTACHED_MODEL = ModelFunctions()
