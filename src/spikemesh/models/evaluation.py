"""Score a model on a dataset or on its run's validation set. This is `spikemesh.evaluate` and `spikemesh eval`."""

from __future__ import annotations

import logging
import math
import sys
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import msgspec

from spikemesh.errors import DataError, GpuLost, InsufficientMemory, missing_packages, require_extras
from spikemesh.lm.data import DocumentStream
from spikemesh.lm.train.config import GPU_DEVICES, SMALL_MODEL_PARAMETERS
from spikemesh.models.loading import SavedModel
from spikemesh.models.spiking.inference import Runtime, score_documents
from spikemesh.utils.files.hub import check_dataset_exists
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.system.cards import select_card
from spikemesh.utils.units import nats_to_bits

if TYPE_CHECKING:
    from spikemesh.lm.scoring import Score
    from spikemesh.models.spiking.model.quantization import WeightFormat
    from spikemesh.run.handle import Run

MAX_NATS_PER_WORD = math.log(sys.float_info.max)
"""Above this loss, the word perplexity would overflow a float."""

MIN_GPU_COST = 1 << 39
"""With fewer bytes of text times parameters, a CPU is done before torch has started on a GPU."""
MIN_FUSED_BYTES = 1 << 17
"""Less text is scored in a few batches, which does not pay for compiling and trying a family's own kernels."""
GPU_PASS_BYTES = 1_000_000_000
"""The memory that scoring takes on a GPU besides the weights."""


class Evaluation(msgspec.Struct, frozen=True, kw_only=True):
    """A model's loss on a dataset. `spikemesh eval --json` prints the same fields.

    Attributes:
        bits_per_byte: The total cross-entropy of all tokens, divided by `num_bytes`. It compares between tokenizers.
        word_perplexity: `2 ** (bits_per_byte * num_bytes / num_words)`. None if there are no words, or if the result
            is too large for a float, as for a language that is written without spaces.
        num_bytes: The number of bytes scored.
        num_tokens: The number of tokens into which the model's tokenizer has cut these bytes.
        num_words: The number of words, which are separated by ASCII whitespace.
        num_documents: The number of documents scored.
        skipped: The files in the dataset's folder that were not scored, with the reason for each.
        digest: If a run's validation set was scored, the model's digest. A point of the run's validation curve that
            has this digest has the same loss up to rounding, unless the model was quantized.
    """

    bits_per_byte: float
    word_perplexity: float | None
    num_bytes: int
    num_tokens: int
    num_words: int
    num_documents: int
    skipped: Mapping[str, str]
    digest: str | None = None


def evaluate(
    source: str | Path | Run,
    data: str | Path | None = None,
    *,
    column: str = "text",
    accept_data: bool = False,
    quantize: Literal["int8", "int4"] | None = None,
    device: str = "auto",
    progress: Progress = SILENT,
) -> Evaluation:
    """Measure a model's loss on every byte of a dataset.

    A run is scored with its torch module, and so is any model on a GPU, always in float32. A model file needs no torch,
    and neither does a run of the built-in spiking model: the C runtime then scores it. A model that is not recurrent
    reads `train.seq_len` tokens at a time, or up to 2,048 if it comes from no run.

    Nothing is held out or deduplicated, so pass text that the model was not trained on. A recurrent state is carried
    through each document (a row of a table, or up to 1 MiB of a text file) and reset between documents.
    A document's first token is predicted from the end-of-text token, and its end is not scored. The text need not fit
    in memory.

    Args:
        source: A `Run`, a run's folder, a model file, an exported folder, or a causal language model of transformers as
            a folder or as `"hf:OWNER/NAME"`.
        data: Any dataset that `join` can train on. If it has splits, only the test split is scored, or else the
            validation split. None scores the validation set of the run `source`, exactly as its sealers do.
        column: The column of a table that holds the text or the chat turns.
        accept_data: Whether to skip the text in `data` that is not UTF-8, instead of refusing it.
        quantize: `"int8"` or `"int4"` to round a spiking model's weights to 8 or 4 bits. None does not round them.
        device: `"cpu"`, `"cuda"`, `"cuda:N"`, `"xpu"` or `"mps"`. `"auto"` takes a graphics card if there is enough
            work for it, and the CPU if that card is full or fails. A quantized model runs only on the CPU.
        progress: Receives progress updates.

    Raises:
        DataError: If `data` is unusable or misencoded, or if it is None and `source` has no validation set.
        TicketError: If `source` is neither a file nor a run's folder.
        ModelMismatch: If this machine has no code for the run's model, or if that model cannot be quantized.
        InvalidData: If the file does not contain a spikemesh model.
        SpikemeshError: If this machine lacks the `device`, or the memory for the model.

    Example:
        >>> import pathlib, spikemesh
        >>> _ = pathlib.Path("test.txt").write_text("to be or not to be")
        >>> result = spikemesh.evaluate("runs/mine", "test.txt")
        >>> result.num_bytes, result.num_words
        (18, 6)
    """
    if quantize not in ("int8", "int4", None):
        raise ValueError(f"quantize must be 'int8', 'int4' or None, got {quantize!r}")
    check_device(device)
    if quantize and device not in ("auto", "cpu"):
        raise ValueError(f"a quantized model runs only on the CPU, but the device is {device!r}")
    select_card(device)
    check_dataset_exists(data)
    path = Path(source) if isinstance(source, str | Path) else source.path
    progress.begin(f"reading {path.name}", 0)
    weight_format = quantize or "float"
    return evaluate_model(SavedModel(path), data, column, weight_format, progress, device, accept_data=accept_data)


def check_device(name: str) -> None:
    """Raise `ValueError` if `name` is not that of a device."""
    if name != "auto":
        from spikemesh.run.config.node_config import check_device_name  # This is slow to import.

        check_device_name(name)


def evaluate_model(
    model: SavedModel,
    data: str | Path | None,
    column: str,
    weight_format: WeightFormat,
    progress: Progress,
    device: str = "auto",
    *,
    accept_data: bool = False,
) -> Evaluation:
    """Measure the loss of a model that is already open. See `evaluate`."""
    if data is not None:
        stream = DocumentStream(data, column, progress, model.family.chat_template, refuse_misencoded=not accept_data)
        evaluation = _evaluate_documents(model, stream, stream.num_bytes, weight_format, progress, device)
        return msgspec.structs.replace(evaluation, skipped=stream.skipped)
    if model.folder is None or model.genesis is None:
        raise DataError(f"{model.source} is not a run, so it has no validation set.", hint="Pass a dataset (--data).")
    from spikemesh.lm.validation import load_validation_set  # This is slow to import.

    documents = load_validation_set(model.genesis, model.folder)
    evaluation = _evaluate_documents(model, documents, sum(map(len, documents)), weight_format, progress, device)
    return msgspec.structs.replace(evaluation, digest=model.merged.digest.hex())


def _evaluate_documents(
    model: SavedModel,
    documents: Iterable[bytes],
    num_bytes: int,
    weight_format: WeightFormat,
    progress: Progress,
    device: str,
) -> Evaluation:
    score_on = partial(_score, model, documents, num_bytes, weight_format, progress)
    if device != "auto":
        score = score_on(device)
    elif weight_format == "float" and (gpu := _find_worthwhile_gpu(model, num_bytes)):
        try:
            score = score_on(gpu)
        except (GpuLost, InsufficientMemory) as error:
            logging.getLogger(__name__).warning("spikemesh: scoring on the CPU instead: %s", error.problem)
            score = score_on("cpu")
    else:
        score = score_on("cpu")
    nats_per_word = score.total_nats / score.num_words if score.num_words else math.inf
    return Evaluation(
        bits_per_byte=nats_to_bits(score.nats_per_byte),
        word_perplexity=math.exp(nats_per_word) if nats_per_word < MAX_NATS_PER_WORD else None,
        num_bytes=score.num_bytes,
        num_tokens=score.num_tokens,
        num_words=score.num_words,
        num_documents=score.num_documents,
        skipped={},
    )


def _find_worthwhile_gpu(model: SavedModel, num_bytes: int) -> str | None:
    """Return the GPU, if there is one that saves time. This imports torch only for much work."""
    num_parameters = model.family.num_parameters
    if (
        num_parameters < SMALL_MODEL_PARAMETERS
        or num_parameters * num_bytes < MIN_GPU_COST
        or missing_packages("train")
    ):
        return None
    from spikemesh.lm.train.device import find_gpu

    return find_gpu()


def _score(
    model: SavedModel,
    documents: Iterable[bytes],
    num_bytes: int,
    weight_format: WeightFormat,
    progress: Progress,
    device: str,
) -> Score:
    # A sealer scores with the module, and the C runtime would round differently.
    prefers_runtime = device == "cpu" and (model.genesis is None or missing_packages("train"))
    if weight_format != "float" or (prefers_runtime and model.fits_runtime):
        runtime = Runtime(model.read_runtime_weights("quantizing", weight_format), weight_format=weight_format)
        progress.begin("scoring", num_bytes)
        return score_documents(runtime, documents, progress)

    require_extras("train", what="computing this model")
    from spikemesh.lm.train import evaluation
    from spikemesh.lm.train.device import require_device
    from spikemesh.lm.train.failures import explain_out_of_memory
    from spikemesh.lm.train.gpu import room
    from spikemesh.lm.train.gpu.faults import explain_lost_gpu
    from spikemesh.lm.train.step import DeviceModel

    family = model.family
    device = require_device(device)
    with explain_lost_gpu(device), explain_out_of_memory("the model's tensors"):
        # On Windows, a card that a game has filled would not fail, but become very slow.
        if device in GPU_DEVICES and room.measure_room(device) < 4 * family.num_parameters + GPU_PASS_BYTES:
            raise InsufficientMemory("the GPU has too little free memory.", hint="Use the CPU (--device cpu).")
        fused = device != "cpu" and num_bytes >= MIN_FUSED_BYTES and family.hooks.can_fuse(device, "fp32")
        on_device = DeviceModel(family, model.load_on_cpu().module, evaluation.make_scoring_plan(device, fused=fused))
        progress.begin("scoring" if device == "cpu" else f"scoring on {device}", num_bytes)
        return evaluation.score_documents(on_device, documents, seq_len=model.seq_len, progress=progress)
