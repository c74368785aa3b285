"""Let the caller convert checkpoints whose stored tensors cannot be merged element by element.

A compact spikemesh model file is such a checkpoint: its values may be quantized, and their positions in the weight
matrices follow from its config. This subpackage does not depend on any model, so `spikemesh.merge` supplies a
`Converter`. Without one, compact files are refused.

A merge's mask file marks the elements at which the default method must not skip zeros.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from spikemesh.checkpoint.io.source import Checkpoint, TensorInfo, TensorView
from spikemesh.errors import CheckpointError
from spikemesh.utils.files.safetensors_header import WEIGHT_FORMAT_KEY


@dataclass(frozen=True)
class Conversion:
    """The result of a `Converter`."""

    checkpoints: Sequence[Checkpoint]
    """What to merge in place of each checkpoint.

    A converted tensor must be a `TensorView`, so that the merge still hashes the stored tensor to identify the file.
    """
    metadata: Mapping[str, str | None] = field(default_factory=dict)
    """Changes to the output's metadata. None removes an entry."""
    warnings: tuple[str, ...] = ()
    make_index: Callable[[Sequence[TensorInfo]], TensorView | None] | None = None
    """Given the output's tensors, returns one more to write unchanged, or None. The C runtime needs such an index."""
    fits_folders: bool = True
    """Whether the config and the code in the inputs' folders can still load the output."""


Converter = Callable[[Sequence[Checkpoint], Checkpoint | None], Conversion]
"""Takes the sources of a merge followed by its base, and the mask file. Returns them in this order, omitting None.

The result must not depend on the order of the sources.
"""


def refuse_compact_files(models: Sequence[Checkpoint], mask: Checkpoint | None = None) -> Conversion:
    """The default `Converter`, which converts nothing. Raise `CheckpointError` for a compact model file."""
    checkpoints = [*models] if mask is None else [*models, mask]
    for checkpoint in checkpoints:
        if WEIGHT_FORMAT_KEY in checkpoint.metadata:
            raise CheckpointError(
                f"{checkpoint.path} is a compact spikemesh model, but this merge needs full weight matrices. Use "
                "`spikemesh.merge` and `spikemesh.verify`, which convert such files."
            )
    return Conversion(checkpoints)
