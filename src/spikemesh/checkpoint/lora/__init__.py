"""Merge LoRA adapters into a base model, stack them into one adapter, or unmerge them. All three are exact."""

from spikemesh.checkpoint.lora.adapter import is_adapter
from spikemesh.checkpoint.lora.merge import AdapterReport, merge_adapters
from spikemesh.checkpoint.lora.recipe import AdapterRecipe, AdapterSource, StackRecipe, read_adapter_recipe
from spikemesh.checkpoint.lora.stack import StackReport, stack_adapters
from spikemesh.checkpoint.lora.unmerge import unmerge

__all__ = [
    "AdapterRecipe",
    "AdapterReport",
    "AdapterSource",
    "StackRecipe",
    "StackReport",
    "is_adapter",
    "merge_adapters",
    "read_adapter_recipe",
    "stack_adapters",
    "unmerge",
]
