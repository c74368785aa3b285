"""Recognize PEFT adapters, such as LoRA, which cannot be merged element by element.

LoRA stores a change of a weight as two factors B and A, and mean(B) @ mean(A) is not mean(B @ A). A merge therefore
calls `reject_adapter` on each path that it opens, and looks for `LORA_FACTOR` among the tensor names.
"""

from __future__ import annotations

import re
from pathlib import Path

from spikemesh.errors import CheckpointError
from spikemesh.utils.files.os_errors import os_errors

CONFIG_NAME = "adapter_config.json"
WEIGHTS_STEM = "adapter_model"
LORA_FACTOR = re.compile(
    r"(?P<module>.+)\.(lora[_.](embedding_)?|hada_|lokr_)(?P<side>A|B|down|up|w[12](_[ab])?)(\..*)?", re.S
)
"""Matches the name of a factor of LoRA, or of its variants LoHa and LoKr, as PEFT, diffusers or kohya save it."""
ADAPTER_ADVICE = (
    "Use PEFT: merge_and_unload adds an adapter to its base model, and add_weighted_adapter combines adapters."
)


def reject_adapter(path: Path) -> None:
    """Raise `CheckpointError` if `path` is an adapter's folder, or the weight file in one."""
    is_weight_file = path.stem == WEIGHTS_STEM and path.suffix
    folder = path.parent if is_weight_file else path
    with os_errors("opening", path):
        is_adapter = (folder / CONFIG_NAME).is_file()
    if is_adapter:
        raise CheckpointError(f"{path} is an adapter, and spikemesh merges only whole models. {ADAPTER_ADVICE}")
