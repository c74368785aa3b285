"""The merged model as a file: plain safetensors with every weight in full, zeros where there is no synapse.

The file says what model it is, so it can be read back, merged with others or not, without the run's folder.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import numpy.typing as npt

from spikemesh.codec import (
    LazyTensor,
    iter_tensor_file_parts,
    read_metadata,
    read_tensor_file,
    read_weights,
    write_tensors,
)
from spikemesh.coordinates import MASK_PREFIX, iter_dense_tiles
from spikemesh.crdt import Genesis
from spikemesh.errors import DataError, InvalidData, SpikemeshError, TicketError, require_extras
from spikemesh.files import write_file_atomic
from spikemesh.progress import SILENT, Progress
from spikemesh.run.config.parsing import suggest_run_folder
from spikemesh.system import available_memory_bytes

if TYPE_CHECKING:
    from spikemesh.inference import Datastore, EventEngine
    from spikemesh.models import ModelConfig, SpikingLM
    from spikemesh.train import CalibrationReport, Corpus

Tensors = Mapping[str, npt.NDArray[Any]]

DIGEST_KEY = "digest"
CALIBRATED_KEY = "spikemesh.calibrated"
"""In a file's metadata: the factor on the thresholds of each population, as JSON."""


def read_model_config(genesis: Genesis) -> ModelConfig:
    """What model the run trains. `InvalidData` if this version has none of its family, or lays it out otherwise."""
    from spikemesh.models import read_config

    config = read_config(genesis.family, genesis.model)
    if config.graph.table() != genesis.tensors:
        raise InvalidData("the run's layout is not that of its model: the genesis was made by another version")
    return config


def build_model(genesis: Genesis, initial_weights: Tensors) -> SpikingLM:
    """The run's model with the weights it started with. `InvalidData` if start and genesis do not fit together."""
    from spikemesh.models import model_from_tensors
    from spikemesh.snn import prefers_sparse

    return model_from_tensors(read_model_config(genesis), initial_weights, sparse=prefers_sparse())


def save_model(
    path: Path, genesis: Genesis, initial_weights: Tensors, theta: npt.NDArray[np.float32], digest: bytes
) -> None:
    """Write the merged weights `theta` [A] as a model file, with the digest of the sum it was made from.

    Each tensor is written in full as it is made, so this takes little memory beside `theta`.
    """
    from spikemesh.models import model_metadata

    ends = np.cumsum([tensor.num_coordinates for tensor in genesis.tensors])
    tensors = dict[str, npt.NDArray[np.float32] | LazyTensor]()
    for tensor, values in zip(genesis.tensors, np.split(theta, ends[:-1]), strict=True):
        if tensor.masked:
            make = partial(iter_dense_tiles, tensor, initial_weights[MASK_PREFIX + tensor.name], values)
            tensors[tensor.name] = LazyTensor(theta.dtype, tensor.shape, make)
        else:
            tensors[tensor.name] = values.reshape(tensor.shape)
    metadata = {DIGEST_KEY: digest.hex(), **model_metadata(read_model_config(genesis))}
    write_file_atomic(path, iter_tensor_file_parts(tensors, metadata))


def read_saved_digest(path: Path) -> str | None:
    """Of the sum that the model file there was made from; None if there is none that can be read."""
    from spikemesh.checkpoint import open_checkpoint

    try:
        with closing(open_checkpoint(path)) as checkpoint:
            return checkpoint.metadata.get(DIGEST_KEY)
    except SpikemeshError:
        return None


def read_model(source: Path) -> tuple[ModelConfig, Tensors]:
    """The model of a run's folder, or of any file that describes it: `save_model`'s, or a merge of such. No torch.

    `TicketError` if there is none, `InvalidData` if a file holds something else.
    """
    from spikemesh.models import config_from_file

    if not source.exists():
        raise TicketError(f"there is no model file and no run's folder {source}{suggest_run_folder(source)}.")
    if not source.is_file():
        from spikemesh.run.folder import RunFolder  # loads the network's rooms

        run = RunFolder.open_existing(source)
        if not run.model_path.is_file():
            raise TicketError(
                f"{run.model_path} is not there yet: it appears a minute after a volunteer has started in this folder."
            )
        return read_model_config(run.read_genesis()), read_tensor_file(run.model_path.read_bytes())
    data = source.read_bytes()
    try:
        tensors = read_weights(data)
        config = config_from_file(tensors, read_metadata(data))
        config.graph.check(tensors)
    except InvalidData as error:
        raise InvalidData(f"{source} holds no model that can be used: {error}") from error
    return config, tensors


def make_inference_model(
    config: ModelConfig, tensors: Tensors, weights: Literal["float", "int8", "int4"] = "float"
) -> SpikingLM | EventEngine:
    """What writes text: event by event where the kernels are compiled or weights are to be rounded, else torch."""
    from spikemesh.kernels import native

    if native is None and weights == "float":
        require_extras("train")
        from spikemesh.models import model_from_dense

        return model_from_dense(config, tensors)
    from spikemesh.inference import EventEngine

    return EventEngine(config, tensors, weights=weights)


def get_default_temperature(*, has_datastore: bool) -> float:
    """For text that is drawn. What a datastore says is heard above what a model might say only if that is lower."""
    return 0.2 if has_datastore else 0.7


def build_datastore(corpus: Corpus, progress: Progress = SILENT) -> Datastore:
    """All of a text for a model to recall from, with line ends as models write them. `DataError` if it is too long."""
    from spikemesh.inference import Datastore

    texts = [document.text for document in sorted((*corpus.train, *corpus.held_out), key=lambda one: one.name)]
    num_bytes = sum(map(len, texts))
    max_bytes = min(Datastore.MOST_BYTES, available_memory_bytes() // Datastore.BYTES_EACH)
    if num_bytes > max_bytes:
        raise DataError(
            f"expected at most {max_bytes >> 20} MiB of text to recall from, by the memory that is free, got "
            f"{num_bytes >> 20}; give a part of it"
        )
    progress.begin("sorting the text to recall from", 0)
    return Datastore(b"".join(map(bytes, texts)).replace(b"\r\n", b"\n"))


def load_model(path: Path, genesis: Genesis) -> SpikingLM:
    """The model that `save_model` wrote."""
    from spikemesh.models import model_from_dense
    from spikemesh.snn import prefers_sparse

    if not path.is_file():
        raise TicketError(f"{path} is not there yet: it appears a minute after a volunteer has started in this folder.")
    tensors = read_tensor_file(path.read_bytes())
    return model_from_dense(read_model_config(genesis), tensors, sparse=prefers_sparse())


def load_model_file(path: Path) -> SpikingLM:
    """The model of `read_model`, as a module."""
    from spikemesh.models import model_from_dense
    from spikemesh.snn import prefers_sparse

    return model_from_dense(*read_model(path), sparse=prefers_sparse())


def calibrate_model_file(
    path: Path, parents: Mapping[Path, float], data: Path | None, progress: Progress = SILENT
) -> CalibrationReport:
    """Refit the thresholds in the merged model file `path`: to its parents' mean firing rates, by their weights, on
    training text of `data` (None: the standard library). Everything else in the file keeps its bits.

    Models are read one after the other. `InvalidData` if one of the files holds none of ours; `path` is then as it was.
    """
    from spikemesh.models import dense_tensors, spike_rates
    from spikemesh.train import Corpus, calibrate, calibration_tokens, mean_rates

    tokens = calibration_tokens(Corpus.load(data).train_text)
    progress.begin("measuring firing rates", len(parents), "models")
    rates = []
    for parent in parents:
        rates.append(spike_rates(load_model_file(parent), tokens))
        progress.advance(1)
    model = load_model_file(path)
    report = calibrate(model, mean_rates(rates, list(parents.values())), tokens, progress=progress)
    factors = json.dumps({refit.name: refit.factor for refit in report.refits})
    metadata = read_metadata(path.read_bytes()) | {CALIBRATED_KEY: factors}
    write_file_atomic(path, write_tensors(dense_tensors(model), metadata))
    return report


def read_calibrated_names(path: Path) -> frozenset[str]:
    """The tensors of a checkpoint that `calibrate_model_file` has refitted; none if it was not calibrated."""
    from spikemesh.checkpoint import open_checkpoint

    with closing(open_checkpoint(path)) as checkpoint:
        text = checkpoint.metadata.get(CALIBRATED_KEY, "{}")
    try:
        return frozenset(f"{population}.threshold" for population in json.loads(text))
    except (ValueError, TypeError, RecursionError) as error:
        raise InvalidData(
            f"expected JSON under {CALIBRATED_KEY!r} in the metadata of {path}, got {text:.100}"
        ) from error
