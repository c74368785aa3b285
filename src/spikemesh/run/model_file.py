"""Load a model from a file or a run's folder, and prepare it for generation or calibration.

`models.file_format` reads and writes the files themselves.

The *genesis* is the run's immutable description, which includes the model config and the list of tensors. A
*population* is a layer of spiking neurons.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy.typing as npt

from spikemesh.crdt import Genesis
from spikemesh.errors import InvalidData, ModelMismatch, TicketError
from spikemesh.files.safetensors_header import WEIGHT_FORMAT_KEY
from spikemesh.progress import SILENT, Progress
from spikemesh.run.config.parsing import suggest_run_folder

if TYPE_CHECKING:
    from spikemesh.models import ModelConfig, ModelWeights, SpikingLM
    from spikemesh.models.quantization import WeightFormat
    from spikemesh.run.merged_weights import MergedWeights
    from spikemesh.train import CalibrationReport

Tensors = Mapping[str, npt.NDArray[Any]]

CALIBRATED_KEY = "spikemesh.calibrated"
"""The metadata key under which `calibrate_model_file` stores the factor applied to each population's thresholds."""


def read_model_config(genesis: Genesis) -> ModelConfig:
    """Return a run's model config.

    Raises:
        ModelMismatch: If the run trains an attached model, which has no config.
        InvalidData: If this version of spikemesh cannot build the model.
    """
    from spikemesh.models import parse_model_config

    if genesis.is_attached:
        raise ModelMismatch(
            "this needs one of spikemesh's own spiking models, but the run trains a PyTorch model through "
            "`spikemesh.attach`. Save its weights with `spikemesh export`, and load them in your own code."
        )
    config = parse_model_config(genesis.model)
    if config.graph.tensor_specs() != genesis.tensors:
        raise InvalidData("the run's tensor layout does not match its model config; another version created the run")
    return config


def is_run_folder(source: Path) -> bool:
    """Return whether `source` is a folder, other than one that only holds a saved model."""
    from spikemesh.models.file_format import MODEL_FILE_NAME

    # `RunFolder` is slow to import, and not needed for a file.
    return source.is_dir() and ((source / "genesis.msgpack").exists() or not (source / MODEL_FILE_NAME).exists())


def read_model(source: Path, weight_format: WeightFormat = "float") -> ModelWeights:
    """Read a model's config and tensors without importing torch.

    Args:
        source: A run's folder, a model file, or a folder that holds `model.safetensors`.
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
    """Read a model as `read_model` does. For a run's folder, also return the digest and the updates of that model."""
    from spikemesh.models import read_model_file

    if not source.exists():
        raise TicketError(f"there is no model file or run folder at {source}{suggest_run_folder(source)}.")
    if is_run_folder(source) and (source / "config.json").exists() and not (source / "genesis.msgpack").exists():
        raise ModelMismatch(
            f"this needs one of spikemesh's own spiking models, but {source} looks like a Hugging Face model. Load it "
            "with transformers."
        )
    return _read_run_model(source) if is_run_folder(source) else (read_model_file(source), None)


def _read_run_model(source: Path) -> tuple[ModelWeights, MergedWeights]:
    from spikemesh.models import ModelWeights
    from spikemesh.run.folder import RunFolder  # These are slow to import.
    from spikemesh.run.merged_weights import read_merged_weights

    config = read_model_config(RunFolder.open_existing(source).read_genesis())
    merged = read_merged_weights(source)
    return ModelWeights.from_flat(config, merged.theta), merged


def load_model_file(path: Path) -> SpikingLM:
    """Load a model file or a run's folder as a torch module. See `read_model`."""
    from spikemesh.models import SpikingLM

    return SpikingLM.from_weights(read_model(path))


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
    from spikemesh.checkpoint import open_checkpoint
    from spikemesh.models import ModelWeights, measure_spike_rates, write_model_file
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
    with closing(open_checkpoint(path)) as checkpoint:
        metadata, stored = {**checkpoint.metadata, CALIBRATED_KEY: factors}, read_model(path)
    names = [f"{refit.name}.threshold" for refit in report.populations]
    thresholds = {name: model.get_parameter(name).detach().numpy() for name in names}
    calibrated = ModelWeights(stored.config, {**stored.tensors, **thresholds})
    write_model_file(path, calibrated, dense=WEIGHT_FORMAT_KEY not in metadata, metadata=metadata)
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
