"""Merge LoRA adapters into a base model, remove them again (unmerge), or combine them into one adapter (stack).

Merging computes base plus adapters exactly and rounds the result once. Unmerging and stacking add no rounding error.
"""

from spikemesh.checkpoint.lora.merge import AdapterReport, merge_adapters
from spikemesh.checkpoint.lora.recipe import StackRecipe
from spikemesh.checkpoint.lora.stack import StackReport, stack_adapters
from spikemesh.checkpoint.lora.unmerge import unmerge

__all__ = [
    "AdapterReport",
    "StackRecipe",
    "StackReport",
    "merge_adapters",
    "stack_adapters",
    "unmerge",
]
