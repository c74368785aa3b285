"""Load a spiking model from whatever source a user names, for generating, evaluating, exporting or fine-tuning.

A model file is read by `model.file_format`. A run's folder holds no such file: the config comes from its *genesis* (the
run's immutable definition), and the weights are computed from its updates. A *restore point* is an older model of a
run, which a node keeps as a .zip file in its folder.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy.typing as npt

from spikemesh.errors import ModelMismatch, TicketError
from spikemesh.models.spiking.pretrained import find_model
from spikemesh.run.config.parsing import suggest_run_folder
from spikemesh.swarm.crdt import Genesis

if TYPE_CHECKING:
    from spikemesh.models.spiking.model import ModelConfig, ModelWeights, SpikingLM
    from spikemesh.models.spiking.model.quantization import WeightFormat
    from spikemesh.run.folder import RunFolder
    from spikemesh.run.merged_weights import MergedWeights

Tensors = Mapping[str, npt.NDArray[Any]]

ARCHITECTURE = "spiking"
"""`Genesis.architecture` of a run that trains the spiking language model."""


def read_model_config(genesis: Genesis) -> ModelConfig:
    """Return a run's model config.

    Raises:
        ModelMismatch: If the run trains a user's own model through `attach`, and so has no such config.
        InvalidData: If this version of spikemesh cannot build the model.
    """
    from spikemesh.lm.registry import read_family
    from spikemesh.models.spiking.family import SpikingFamily

    family = read_family(genesis)
    if not isinstance(family, SpikingFamily):
        raise ModelMismatch(f"this needs one of spikemesh's own spiking models, but the run's family is {family.name}.")
    return family.config


def is_run_folder(source: Path) -> bool:
    """Return whether `source` is a folder, other than one that only holds a saved model."""
    from spikemesh.models.spiking.model.file_format import MODEL_FILE_NAME

    # `RunFolder` is slow to import, and not needed for a file.
    return source.is_dir() and ((source / "genesis.msgpack").exists() or not (source / MODEL_FILE_NAME).exists())


def read_model(source: Path, weight_format: WeightFormat = "float") -> ModelWeights:
    """Read a model's config and tensors without importing torch.

    Args:
        source: A run's folder, one of its restore points, a model file, a folder that holds `model.safetensors`, or the
            name of the shipped model.
        weight_format: The format to which the caller will quantize the model. It is only checked here.

    Raises:
        TicketError: If `source` is none of these.
        InvalidData: If the file does not contain a spikemesh model.
        CheckpointError: If the file is already quantized, and `weight_format` is the other quantized format.
    """
    weights, _ = read_model_and_run(source)
    weights.check_quantizable(weight_format)
    return weights


def read_model_and_run(source: Path) -> tuple[ModelWeights, MergedWeights | None]:
    """Read a model as `read_model` does. For a run, also return its `MergedWeights`, which list the updates."""
    from spikemesh.models.spiking.model import ModelWeights, read_model_file

    folder = find_source_run(source)
    if folder is None:
        return read_model_file(find_model(source)), None
    from spikemesh.run.merged_weights import read_merged_weights  # This is slow to import.

    config = read_model_config(folder.read_genesis())
    merged = read_merged_weights(source)
    return ModelWeights.from_flat(config, merged.theta), merged


def find_source_run(source: Path) -> RunFolder | None:
    """Return the run that a model comes from, or None for a model file. This is quick, because it reads no weights.

    A command calls this before it checks its output, so that a mistyped `source` is the first thing that it reports.

    Raises:
        TicketError: If `source` is none of the things that `read_model` accepts.
        ModelMismatch: If `source` is the folder of another kind of model.
    """
    source = find_model(source)
    is_point = source.suffix == ".zip" and _is_restore_point(source)
    if not is_point and not source.exists():
        raise TicketError(f"there is no model file or run folder at {source}{suggest_run_folder(source)}.")
    if not is_point and not is_run_folder(source):
        return None
    if (source / "config.json").exists() and not (source / "genesis.msgpack").exists():
        raise ModelMismatch(
            f"this needs one of spikemesh's own spiking models, but {source} looks like a Hugging Face model. Load it "
            "with transformers."
        )
    from spikemesh.run.folder import RunFolder  # These are slow to import.
    from spikemesh.run.restore.points import get_run_folder

    return RunFolder.open_existing(get_run_folder(source))


def _is_restore_point(source: Path) -> bool:
    from spikemesh.run.restore.points import is_restore_point, refuse_stray_point  # This is slow to import.

    refuse_stray_point(source)
    return is_restore_point(source)


def load_model_file(path: Path) -> SpikingLM:
    """Load a model file or a run's folder as a torch module. See `read_model`."""
    from spikemesh.models.spiking.model import SpikingLM

    return SpikingLM.from_weights(read_model(path))
