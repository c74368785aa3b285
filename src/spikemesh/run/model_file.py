"""Save and load a run's model, with the updates of all nodes merged in, as a plain safetensors file.

Each sparse weight matrix has a fixed *mask* that says which of its entries exist. The file stores matrices densely,
with zeros for the entries that do not exist. The file's metadata contains the model's config, so the file can be loaded
without the run's folder. If `spikemesh merge` combines several such files, its output can be loaded like any of them.

The *genesis* is the run's immutable description, which includes the model config and the list of tensors. The
*accumulator* is the exact sum of all weight updates, so its digest (hash) identifies one version of the weights. A
*population* is a layer of spiking neurons.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import closing
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import numpy.typing as npt

from spikemesh.codec import (
    LazyTensor,
    iter_tensor_file_parts,
    read_metadata,
    read_weights,
    write_tensors,
)
from spikemesh.coordinates import MASK_PREFIX, iter_dense_tiles
from spikemesh.crdt import Genesis
from spikemesh.errors import DataError, InvalidData, TicketError, require_extras
from spikemesh.files import write_file_atomic
from spikemesh.progress import SILENT, Progress
from spikemesh.run.config.parsing import suggest_run_folder
from spikemesh.system import available_memory_bytes
from spikemesh.units import format_bytes

if TYPE_CHECKING:
    from spikemesh.inference import Datastore, EventEngine
    from spikemesh.models import ModelConfig, SpikingLM
    from spikemesh.train import CalibrationReport, Corpus

Tensors = Mapping[str, npt.NDArray[Any]]

DIGEST_KEY = "digest"
CALIBRATED_KEY = "spikemesh.calibrated"
"""The metadata key under which `calibrate_model_file` stores the factor applied to each population's thresholds."""


def read_model_config(genesis: Genesis) -> ModelConfig:
    """Return a run's model config. Raise `InvalidData` if this version of spikemesh cannot build that model."""
    from spikemesh.models import parse_model_config

    config = parse_model_config(genesis.family, genesis.model)
    if config.graph.tensor_specs() != genesis.tensors:
        raise InvalidData("the run's tensor layout does not match its model config; another version created the run")
    return config


def build_model(genesis: Genesis, initial_weights: Tensors) -> SpikingLM:
    """Build the run's model with its initial weights. Raise `InvalidData` if they do not fit the genesis."""
    from spikemesh.models import model_from_flat_tensors
    from spikemesh.snn import prefers_sparse

    return model_from_flat_tensors(read_model_config(genesis), initial_weights, sparse=prefers_sparse())


def save_model(
    path: Path, genesis: Genesis, initial_weights: Tensors, theta: npt.NDArray[np.float32], digest: bytes
) -> None:
    """Write a model file atomically. To save memory, sparse matrices are made dense piece by piece.

    Args:
        path: The file to write.
        genesis: The run's description, which defines the tensors.
        initial_weights: The run's initial tensors, which include the sparsity masks.
        theta: The merged weights as a flat vector of all trainable parameters.
        digest: The digest of the accumulator that `theta` was computed from. It is stored in the metadata.
    """
    from spikemesh.models import build_model_metadata

    ends = np.cumsum([tensor.num_coordinates for tensor in genesis.tensors])
    tensors = dict[str, npt.NDArray[np.float32] | LazyTensor]()
    for tensor, values in zip(genesis.tensors, np.split(theta, ends[:-1]), strict=True):
        if tensor.masked:
            make = partial(iter_dense_tiles, tensor, initial_weights[MASK_PREFIX + tensor.name], values)
            tensors[tensor.name] = LazyTensor(theta.dtype, tensor.shape, make)
        else:
            tensors[tensor.name] = values.reshape(tensor.shape)
    metadata = {DIGEST_KEY: digest.hex(), **build_model_metadata(read_model_config(genesis))}
    write_file_atomic(path, iter_tensor_file_parts(tensors, metadata))


def read_model(source: Path) -> tuple[ModelConfig, Tensors]:
    """Read a model's config and dense tensors without importing torch.

    Args:
        source: A run's folder, a file written by `save_model`, or a merge of such files.

    Raises:
        TicketError: If `source` is neither a file nor a run's folder.
        InvalidData: If the file does not contain a spikemesh model.
    """
    from spikemesh.models import config_from_file

    if not source.exists():
        raise TicketError(f"there is no model file or run folder at {source}{suggest_run_folder(source)}.")
    if not source.is_file():
        from spikemesh.run.merged_weights import read_dense_tensors  # Slow to import, and not needed for a file.

        genesis, merged = read_dense_tensors(source)
        return read_model_config(genesis), merged
    data = source.read_bytes()
    try:
        tensors = read_weights(data)
        config = config_from_file(tensors, read_metadata(data))
        config.graph.validate_tensors(tensors)
    except InvalidData as error:
        raise InvalidData(f"{source} does not contain a usable model: {error}") from error
    return config, tensors


def make_inference_model(
    config: ModelConfig, tensors: Tensors, weights: Literal["float", "int8", "int4"] = "float"
) -> SpikingLM | EventEngine:
    """Return a model for generating text, with its weights in the number format `weights`.

    The result is normally an `EventEngine`, which runs on compiled (C++) kernels and does not need torch. If those
    kernels are not installed and `weights` is "float", the result is the torch module instead.
    """
    from spikemesh.kernels import native

    if native is None and weights == "float":
        require_extras("train")
        from spikemesh.models import model_from_dense_tensors

        return model_from_dense_tensors(config, tensors)
    from spikemesh.inference import EventEngine

    return EventEngine(config, tensors, weight_format=weights)


def get_default_temperature(*, has_datastore: bool) -> float:
    """Return the default sampling temperature.

    A datastore is a text that is searched during generation for ways to continue the output. The default is lower with
    a datastore, because a high temperature often makes sampling stray from the continuation that the search found.
    """
    return 0.2 if has_datastore else 0.7


def build_datastore(corpus: Corpus, progress: Progress = SILENT) -> Datastore:
    """Index a whole dataset, so that continuations can be retrieved from it during generation.

    CRLF line endings are converted to LF, because models generate LF, which would not match CRLF in the indexed text.

    Raises:
        DataError: If the index would not fit in the available memory.
    """
    from spikemesh.inference import Datastore

    texts = [document.text for document in sorted((*corpus.train, *corpus.held_out), key=attrgetter("name"))]
    num_bytes = sum(map(len, texts))
    max_bytes = min(Datastore.MAX_BYTES, available_memory_bytes() // Datastore.PEAK_MEMORY_PER_BYTE)
    if num_bytes > max_bytes:
        raise DataError(
            f"the datastore text is {format_bytes(num_bytes)}, but the available memory allows at most "
            f"{format_bytes(max_bytes)}; use a smaller part of the text"
        )
    progress.begin("indexing the datastore", 0)
    return Datastore(b"".join(map(bytes, texts)).replace(b"\r\n", b"\n"))


def load_model_file(path: Path) -> SpikingLM:
    """Load a model file or a run's folder as a torch module. See `read_model`."""
    from spikemesh.models import model_from_dense_tensors
    from spikemesh.snn import prefers_sparse

    return model_from_dense_tensors(*read_model(path), sparse=prefers_sparse())


def calibrate_model_file(
    path: Path, parents: Mapping[Path, float], data: Path | None, progress: Progress = SILENT
) -> CalibrationReport:
    """Rescale the firing thresholds of a merged model, so that it fires at the spike rates of its source models.

    All other tensors stay bit-identical. The source models are loaded one at a time.

    Args:
        path: The merged model file, which is replaced atomically.
        parents: The source model files, each with its coefficient in the merge. The target spike rates are the mean
            of the source models' rates, weighted by these coefficients.
        data: The dataset whose training part is used to measure spike rates. None uses the source code of Python's
            standard library.
        progress: Receives progress updates.

    Raises:
        InvalidData: If a file does not contain a spikemesh model. `path` is then left unchanged.
    """
    from spikemesh.models import measure_spike_rates, to_dense_tensors
    from spikemesh.train import Corpus, average_rates, calibrate, take_calibration_tokens

    tokens = take_calibration_tokens(Corpus.load(data).train_text)
    progress.begin("measuring firing rates", len(parents), "models")
    rates = []
    for parent in parents:
        rates.append(measure_spike_rates(load_model_file(parent), tokens))
        progress.advance(1)
    model = load_model_file(path)
    report = calibrate(model, average_rates(rates, list(parents.values())), tokens, progress=progress)
    factors = json.dumps({refit.name: refit.factor for refit in report.populations})
    metadata = read_metadata(path.read_bytes()) | {CALIBRATED_KEY: factors}
    write_file_atomic(path, write_tensors(to_dense_tensors(model), metadata))
    return report


def read_calibrated_names(path: Path) -> frozenset[str]:
    """Return the names of the tensors that `calibrate_model_file` changed in a checkpoint, if any."""
    from spikemesh.checkpoint import open_checkpoint

    with closing(open_checkpoint(path)) as checkpoint:
        text = checkpoint.metadata.get(CALIBRATED_KEY, "{}")
    try:
        return frozenset(f"{population}.threshold" for population in json.loads(text))
    except (ValueError, TypeError, RecursionError) as error:
        raise InvalidData(
            f"expected JSON under {CALIBRATED_KEY!r} in the metadata of {path}, got {text:.100}"
        ) from error
