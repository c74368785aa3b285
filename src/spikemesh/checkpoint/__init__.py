"""Merge, verify and inspect checkpoint files of any model.

Tensors are streamed from disk, so memory use does not depend on the size of the model. Safetensors files can be merged
without PyTorch installed.

- `io` reads and writes the files, and `hf` knows the conventions of Hugging Face and PyTorch.
- `plan` finds the sources of a merge, decides how to produce each output tensor, and refuses meaningless merges.
- `engine` streams the tensor data through the merge kernel into a sink, and `report` describes the result.
- `pruning` chooses the values that the option `density` keeps.
- `recipe` is the description of a merge that its output stores.
- `merge`, `verify` and `inspect` are the entry points.
"""

from spikemesh.checkpoint.inspect import InspectReport, TensorReport, inspect
from spikemesh.checkpoint.io.destination import check_destination
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.merge import merge, preview
from spikemesh.checkpoint.recipe import MergeRecipe
from spikemesh.checkpoint.report import MergeReport, Preview
from spikemesh.checkpoint.verify import Difference, VerifyReport, verify

__all__ = [
    "Difference",
    "InspectReport",
    "MergeRecipe",
    "MergeReport",
    "Preview",
    "TensorReport",
    "VerifyReport",
    "check_destination",
    "inspect",
    "merge",
    "open_checkpoint",
    "preview",
    "verify",
]
