"""Merge, verify and inspect checkpoint files of any model.

Tensors are streamed from disk, so memory use does not depend on the size of the model. Safetensors files can be merged
without PyTorch installed.
"""

from spikemesh.checkpoint.dry_run import preview
from spikemesh.checkpoint.full.merge import merge
from spikemesh.checkpoint.full.options import MergeKwargs
from spikemesh.checkpoint.full.report import MergeReport
from spikemesh.checkpoint.inspect import InspectReport, TensorReport, inspect
from spikemesh.checkpoint.io.destination import check_destination
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint
from spikemesh.checkpoint.job import PlannedTensor, Preview
from spikemesh.checkpoint.lora.unmerge import unmerge
from spikemesh.checkpoint.recipe import MergeRecipe
from spikemesh.checkpoint.recipe_file import read_recipe_file, to_toml
from spikemesh.checkpoint.replay import find_source_names, load_recipe, replay
from spikemesh.checkpoint.verify import Difference, VerifyReport, verify

__all__ = [
    "Checkpoint",
    "Difference",
    "InspectReport",
    "MergeKwargs",
    "MergeRecipe",
    "MergeReport",
    "PlannedTensor",
    "Preview",
    "TensorReport",
    "VerifyReport",
    "check_destination",
    "find_source_names",
    "inspect",
    "load_recipe",
    "merge",
    "open_checkpoint",
    "preview",
    "read_recipe_file",
    "replay",
    "to_toml",
    "unmerge",
    "verify",
]
