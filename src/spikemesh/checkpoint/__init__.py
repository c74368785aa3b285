"""Whole checkpoints as files: merge, verify and inspect, out of core, any model, no torch for safetensors."""

from spikemesh.checkpoint.comparison import IN_METADATA, Difference, VerifyReport
from spikemesh.checkpoint.dry_run import PlannedTensor, Preview, preview
from spikemesh.checkpoint.full.merge import MergeReport, merge
from spikemesh.checkpoint.full.options import Choices
from spikemesh.checkpoint.inspect import InspectReport, TensorReport, inspect
from spikemesh.checkpoint.io.destination import check_free
from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.checkpoint.io.source import Checkpoint, Tensor
from spikemesh.checkpoint.lora.unmerge import unmerge
from spikemesh.checkpoint.recipe import RULES, Leaf, MergeRecipe, read_recipe
from spikemesh.checkpoint.recipe_file import read_recipe_file, to_toml
from spikemesh.checkpoint.replay import merge_again, recipe_of, seen_names
from spikemesh.checkpoint.verify import verify
from spikemesh.progress import SILENT, Progress

__all__ = [
    "IN_METADATA",
    "RULES",
    "SILENT",
    "Checkpoint",
    "Choices",
    "Difference",
    "InspectReport",
    "Leaf",
    "MergeRecipe",
    "MergeReport",
    "PlannedTensor",
    "Preview",
    "Progress",
    "Tensor",
    "TensorReport",
    "VerifyReport",
    "check_free",
    "inspect",
    "merge",
    "merge_again",
    "open_checkpoint",
    "preview",
    "read_recipe",
    "read_recipe_file",
    "recipe_of",
    "seen_names",
    "to_toml",
    "unmerge",
    "verify",
]
