"""Read a folder of transformers, or the export of a user's own family. No code in the folder is ever run."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np

from spikemesh.checkpoint.io.loader import open_checkpoint
from spikemesh.errors import InvalidData
from spikemesh.lm.create import NamedTensors
from spikemesh.lm.family import Family
from spikemesh.lm.registry import BUILT_IN, NAME_PATTERN, explain_errors, find_family, find_remembered_file
from spikemesh.models.own_checkpoint import read_weights
from spikemesh.models.own_options import load_own_preset
from spikemesh.models.transformers.family import TransformersFamily
from spikemesh.models.transformers.source import load_model_preset
from spikemesh.utils.coordinates import Vector, iter_spans
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.files.hub import format_location
from spikemesh.utils.files.hub_models import fetch_model, is_hub_model
from spikemesh.utils.files.os_errors import os_errors

MAX_NOTE_BYTES = 1 << 16
DEFAULT_SEQ_LEN = 2048
"""The most tokens that a model from elsewhere is scored on at once. lm-eval assumes this if a config names no limit."""


class ExportNote(msgspec.Struct, frozen=True):
    """What an export records of its run, so that it is scored as the run was."""

    family: Annotated[str, msgspec.Meta(pattern=rf"\A{NAME_PATTERN.pattern}\Z")]
    seq_len: Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]


class ModelFolder:
    """A folder with a model of any family but the spiking one.

    Args:
        source: Its path, or `hf:OWNER/NAME`.
        note: The local path of its `ExportNote`. A model that comes from no run has no such file.

    Raises:
        InvalidData: If the note is damaged.
        ModelMismatch: If this machine's user has not chosen any code for the model's family.
    """

    def __init__(self, source: Path, note: Path) -> None:
        self._source = source
        self._note = _read_note(note)
        self._own_class = None
        if self._note is not None and self._note.family not in BUILT_IN:
            self._own_class = find_family(self._note.family)

    def get_init_options(self) -> tuple[str, Path | None]:
        """Return the values of `--model` and `--from` with which a new run starts from this model."""
        if self._own_class is None:
            return self._location, None
        name = self._own_class.name
        return str(find_remembered_file(name) or name), self._source

    @property
    def _location(self) -> str:
        """A relative path could be taken for the name of a family."""
        return format_location(self._source if is_hub_model(self._source) else self._source.absolute())

    def read_family(self) -> Family:
        if self._own_class is None:
            return load_model_preset(self._location, None, {}).family
        folder = fetch_model(self._source)
        preset = load_own_preset(self._own_class, None, {}, tokenizer=None, checkpoint=folder, on_notice=lambda _: None)
        return preset.family

    def choose_seq_len(self, family: Family) -> int:
        """Return how many tokens the model reads at a time when it is scored."""
        seq_len = DEFAULT_SEQ_LEN if self._note is None else self._note.seq_len
        if isinstance(family, TransformersFamily):
            return min(seq_len, family.architecture.context_length or seq_len)
        return seq_len

    def read_theta(self, family: Family) -> Vector:
        """Return the flat parameter vector of `family`, which `read_family` has returned."""
        require_memory(8 * family.num_parameters, "this model")
        theta = np.empty(family.num_parameters, np.float32)
        spans = {tensor.name: span for tensor, span in iter_spans(family.tensors)}
        for name, values in self._iter_tensors(family):
            theta[spans[name]] = values.ravel()
        return theta

    def _iter_tensors(self, family: Family) -> NamedTensors:
        if isinstance(family, TransformersFamily):
            yield from family.iter_pretrained_tensors()
            return
        with closing(open_checkpoint(self._source)) as checkpoint, explain_errors(family.name):
            yield from read_weights(checkpoint, family, None, lambda _: None)


def _read_note(path: Path) -> ExportNote | None:
    with os_errors("reading", path):
        if not path.is_file():
            return None
        with path.open("rb") as file:
            data = file.read(MAX_NOTE_BYTES)
    try:
        return msgspec.json.decode(data, type=ExportNote)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise InvalidData(f"{path} is damaged: {error!s:.200}", hint="Export the model again.") from error
