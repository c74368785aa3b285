"""Load a model from whatever source a user names, for generating, evaluating, exporting or fine-tuning.

Only the spiking family has model files. A run's folder holds no such file: the config comes from its genesis, and the
weights are computed from its updates. A restore point is read from its .zip file. The spiking model's export for
transformers is read like a model file, and `exported.py` reads the folders of all other families.
"""

from __future__ import annotations

import logging
import sys
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.errors import ModelMismatch, TicketError, require_extras
from spikemesh.models.spiking.pretrained import find_model
from spikemesh.run.config.parsing import suggest_run_folder
from spikemesh.utils.files.hub import is_repo_id
from spikemesh.utils.files.hub_models import fetch_model, is_hub_model

if TYPE_CHECKING:
    from torch import nn

    from spikemesh.lm.family import Family
    from spikemesh.lm.train.step import DeviceModel
    from spikemesh.models.exported import ModelFolder
    from spikemesh.models.spiking.model import ModelWeights
    from spikemesh.models.spiking.model.quantization import WeightFormat
    from spikemesh.run.folder import RunFolder
    from spikemesh.run.merged_weights import MergedWeights

log = logging.getLogger(__name__)

ARCHITECTURE = "spiking"
"""`Genesis.architecture` of a run that trains the spiking language model."""
NOTE_NAME = "spikemesh.json"
"""The file in which an export names its family."""
FOLDER_FILES = ("config.json", "adapter_config.json", NOTE_NAME)
"""The files that tell which kind of model a folder has."""


def is_run_folder(source: Path) -> bool:
    """Return whether `source` is a folder, other than one that only holds a saved model."""
    from spikemesh.models.spiking.model.file_format import MODEL_FILE_NAME

    # `RunFolder` is slow to import, and not needed for a file.
    has_model = any((source / name).exists() for name in (MODEL_FILE_NAME, *FOLDER_FILES))
    return source.is_dir() and ((source / "genesis.msgpack").exists() or not has_model)


def find_model_folder(source: Path) -> ModelFolder | None:
    """Return the model at `source` if it is a folder of transformers or another family's export, and otherwise None."""
    from spikemesh.models.spiking.model.hf_folder import MODEL_TYPE, read_model_type

    folder = fetch_model(source, FOLDER_FILES)
    has_note_or_adapter = any((folder / name).is_file() for name in FOLDER_FILES[1:])
    if not has_note_or_adapter and read_model_type(folder) in (None, MODEL_TYPE):
        return None
    from spikemesh.models.exported import ModelFolder  # This is slow to import.

    return ModelFolder(source, folder / NOTE_NAME)


class SavedModel:
    """A model of any family on disk. A run's weights are computed only once they are needed.

    Args:
        source: A run's folder, one of its restore points, a model file, a folder that holds `model.safetensors`, an
            export, a model of transformers, `hf:OWNER/NAME`, or the name of the shipped model.

    Raises:
        TicketError: If `source` is none of these.
        ModelMismatch: If this machine has no code for the run's model.
        InvalidData: If the file does not contain a spikemesh model.
    """

    def __init__(self, source: Path) -> None:
        from spikemesh.lm.train.config import TrainConfig
        from spikemesh.models.spiking.family import SpikingFamily

        self.source = source
        self.folder = find_source_run(source)
        self.genesis = None if self.folder is None else self.folder.read_genesis()
        self._exported = find_model_folder(source) if self.folder is None else None
        if self._exported is not None:
            self.family: Family = self._exported.read_family()
            self.seq_len = self._exported.choose_seq_len(self.family)
        elif self.genesis is None:
            self.family = SpikingFamily(self.weights.config)
            self.seq_len = TrainConfig().seq_len
        else:
            from spikemesh.lm.registry import read_family  # This is slow to import.

            self.family = read_family(self.genesis)
            self.seq_len = TrainConfig.from_run(self.genesis.train).seq_len

    @cached_property
    def merged(self) -> MergedWeights:
        """The weights of a run, and the updates in them."""
        from spikemesh.run.merged_weights import read_merged_weights  # This is slow to import.

        return read_merged_weights(self.source)

    @cached_property
    def weights(self) -> ModelWeights:
        """The tensors of a spiking model."""
        from spikemesh.models.spiking.model import ModelWeights, read_model_file

        if self.genesis is None and self._exported is None:
            return read_model_file(fetch_model(find_model(self.source)))
        name = self.family.name
        if name != ARCHITECTURE:
            raise ModelMismatch(f"this needs one of spikemesh's own spiking models, but the model's family is {name}.")
        return ModelWeights.from_flat(self.family.config, self.merged.theta)

    @cached_property
    def fits_runtime(self) -> bool:
        """Whether the C runtime computes this model. This never imports torch."""
        if self.family.name != ARCHITECTURE:
            return False
        if self.genesis is None and sys.modules.get("torch") is None:  # There is nothing to compare it with.
            return True
        from spikemesh.lm.reference import compute_reference_losses
        from spikemesh.models.spiking.inference.check import runtime_agrees

        expected = compute_reference_losses(self.family) if self.genesis is None else self.genesis.reference_losses
        return runtime_agrees(self.family, expected)

    def read_runtime_weights(self, what: str, weight_format: WeightFormat = "float") -> ModelWeights:
        """Return the weights for a purpose `what` that relies on the equations of the C runtime.

        Raises:
            ModelMismatch: If the model has other equations.
            CheckpointError: If the file is already quantized, and `weight_format` is the other quantized format.
        """
        if self.family.name != ARCHITECTURE:
            raise ModelMismatch(f"{what} needs the built-in spiking model, but this one is from {self.family.name}.")
        if not self.fits_runtime:
            raise ModelMismatch(
                f"{what} relies on the C runtime, which computes other losses than this model's torch module.",
                hint="Repeat your edits to the module in runtime/spikemesh.c, and install spikemesh again. "
                "`spikemesh.open(FOLDER).load_model()` returns a run's weights without that.",
            )
        self.weights.check_quantizable(weight_format)
        return self.weights

    def load_on_cpu(self) -> DeviceModel:
        """Load the weights into this machine's torch module. Log a warning if they were trained with another."""
        require_extras("train", what="computing this model")
        from spikemesh.lm.reference import check_reference
        from spikemesh.lm.train.evaluation import load_on_cpu

        if self._exported is not None:
            return load_on_cpu(self.family, self._exported.read_theta(self.family))
        if self.genesis is None:
            import numpy as np

            if not self.fits_runtime:
                log.warning("spikemesh: using the torch module, which has been edited and differs from the C runtime.")
            tensors = [self.weights.get_floats(tensor.name).ravel() for tensor in self.family.tensors]
            return load_on_cpu(self.family, np.concatenate(tensors))
        try:
            check_reference(self.family, self.genesis)
        except ModelMismatch as error:
            log.warning(
                "spikemesh: %s The results here will differ from those of the run's nodes. %s",
                error.problem,
                error.hint,
            )
        return load_on_cpu(self.family, self.merged.theta)


def read_model(source: Path) -> ModelWeights:
    """Read a spiking model's config and tensors without importing torch. See `SavedModel`."""
    return SavedModel(source).weights


def find_source_run(source: Path) -> RunFolder | None:
    """Return the run that a model comes from, if any. This is quick, because it reads no weights.

    A command calls this before it checks its output, so that a mistyped `source` is the first thing that it reports.

    Raises:
        TicketError: If `source` is none of the things that `SavedModel` accepts.
    """
    if is_hub_model(source):
        return None
    source = find_model(source)
    is_point = source.suffix == ".zip" and _is_restore_point(source)
    if not is_point and not source.exists():
        may_be_on_hub = is_repo_id(source) and not source.parent.exists()
        hint = f"For a model on the Hugging Face Hub, use hf:{source.as_posix()}." if may_be_on_hub else ""
        raise TicketError(f"there is no model file or run folder at {source}{suggest_run_folder(source)}.", hint=hint)
    if not is_point and not is_run_folder(source):
        return None
    from spikemesh.run.folder import RunFolder  # These are slow to import.
    from spikemesh.run.restore.points import get_run_folder

    return RunFolder.open_existing(get_run_folder(source))


def _is_restore_point(source: Path) -> bool:
    from spikemesh.run.restore.points import is_restore_point, refuse_stray_point  # This is slow to import.

    refuse_stray_point(source)
    return is_restore_point(source)


def load_model_file(path: Path) -> nn.Module:
    """Load a model file or a run's folder as a torch module, with dropout turned off. See `SavedModel`."""
    return SavedModel(path).load_on_cpu().module.eval()
