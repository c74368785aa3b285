"""Open the text on which a node measures updates, and build the admin's evaluator.

An aggregator screens its guests' updates on this text (see `lm.public`), and the admin's commands measure on it what
updates have done to the model. It never includes the run's validation set, because an update can be fitted to a known
text.
"""

from __future__ import annotations

import atexit
import math
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from spikemesh.errors import DataError
from spikemesh.lm.dataset import read_run_dataset
from spikemesh.lm.presets import read_preset
from spikemesh.lm.reference import check_reference
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.run.config.node_config import NodeConfig, decode_dataset, encode_dataset
from spikemesh.run.costs.capacity import WEIGHT_BYTES
from spikemesh.run.model_functions import Evaluator
from spikemesh.swarm.crdt import UNCHANGED, Genesis, Settings
from spikemesh.utils.coordinates import is_finite
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.files.hub import is_remote_dataset

if TYPE_CHECKING:
    from spikemesh.lm.data.random_text import RandomText

MAX_LOCAL_ATTEMPTS = 6
"""A missing drive is given up within seconds, because a starting node or a cohort of guests' updates waits for it."""

SEQUENCE_BYTES = 512
MIN_SAMPLE_BYTES = 2048
MAX_SAMPLE_BYTES = 16_384
MAX_SAMPLE_COST = 1 << 34
"""The limit on the sample's bytes times the model's trainable parameters. `MIN_SAMPLE_BYTES` takes precedence."""


def open_eval_text(
    genesis: Genesis,
    config: NodeConfig,
    chat_template: ChatTemplate | None = None,
    settings: Settings = UNCHANGED,
    *,
    max_wait_s: float | None = None,
    path: Path | None = None,
) -> RandomText:
    """Open the node's `eval_data`, or else its own dataset, or else the run's. The places that it reads are secret.

    `max_wait_s` and `path` apply only to a remote dataset. `RandomText` describes them.

    Raises:
        DataError: If the run is public and the node has no dataset.
    """
    from spikemesh.lm.data.files import DatasetFiles, Permissions
    from spikemesh.lm.data.random_text import RandomText
    from spikemesh.lm.data.reader import PieceReader
    from spikemesh.lm.data.sources import list_dataset
    from spikemesh.lm.worker_data import get_run_dataset
    from spikemesh.utils.retry import Retrier

    location = config.eval_data or config.data
    dataset = read_run_dataset(genesis, UNCHANGED if location else settings)
    run_dataset = None
    if not location and dataset.source is not None:
        run_dataset = get_run_dataset(genesis, config, settings)
    elif not location and genesis.is_public:
        raise DataError("the run does not include a dataset, and this node has none of its own.")
    is_remote = is_remote_dataset(location) if run_dataset is None else run_dataset.is_remote
    retrier = Retrier.for_waiting_user() if is_remote else Retrier(MAX_LOCAL_ATTEMPTS)

    def open_reader() -> PieceReader:
        if run_dataset is not None:
            files = run_dataset.open_files(retrier)
        else:
            # Without a location, this lists the standard library. Any text shows a harmful update better than none.
            listing, _ = list_dataset(decode_dataset(location) if location else None, config.column)
            files = DatasetFiles(listing, retrier, Permissions.for_own(listing))
        return PieceReader(files, excluded=dataset.excluded, chat_template=chat_template, legacy=dataset.is_legacy)

    rng = np.random.default_rng()  # Without a seed, the generator takes its state from the operating system.
    if not is_remote:
        return RandomText(open_reader, rng)
    atexit.register(retrier.stop)  # The process would otherwise wait for a download that is being retried.
    dataset_id = blake3(ascii((location, config.column, dataset)).encode()).hexdigest(length=8)
    return RandomText(open_reader, rng, max_wait_s, path, dataset_id)


def make_evaluator(genesis: Genesis, config: NodeConfig, settings: Settings = UNCHANGED) -> Evaluator:
    """Return the function from flat weights to their loss in nats per byte. All its calls score the same sample.

    Raises:
        DataError: If the text cannot be read.
        InvalidData: If the run's model is not one that this version of spikemesh can build.
        SpikemeshError: If this machine lacks torch, the run's code, or the memory for the weights and a module.
    """
    preset = read_preset(genesis)
    require_memory(2 * WEIGHT_BYTES * genesis.num_coordinates, "measuring this model")
    check_reference(preset.family, genesis)
    from spikemesh.lm.data import take_spaced_pieces
    from spikemesh.lm.train.evaluation import load_on_cpu, score_documents

    text = open_eval_text(genesis, config, preset.family.chat_template, settings).read_text()
    # A larger model gets a smaller sample, so that measuring an update does not take too long.
    num_bytes = max(MIN_SAMPLE_BYTES, min(MAX_SAMPLE_BYTES, MAX_SAMPLE_COST // genesis.num_coordinates))
    sample = take_spaced_pieces(text, num_pieces=num_bytes // SEQUENCE_BYTES, piece_bytes=SEQUENCE_BYTES)

    def evaluate(theta: npt.NDArray[np.float32]) -> float:
        # A poisoned model can overflow. The loss is then infinite or NaN.
        if not is_finite(theta):
            return math.nan
        return score_documents(load_on_cpu(preset.family, theta), sample, seq_len=preset.train.seq_len).nats_per_byte

    return evaluate


def check_eval_data(location: str | Path, column: str) -> None:
    """Raise `DataError` if the dataset at `location` has no usable text."""
    from spikemesh.lm.data import Corpus

    Corpus.load(location, column=column)


def make_eval_options(eval_data: str | Path | None, column: str) -> Mapping[str, object]:
    """Return the options that make a node measure on `eval_data`. Raise `DataError` if it has no usable text."""
    if eval_data is None:
        return {}
    check_eval_data(eval_data, column)
    return {"eval-data": encode_dataset(eval_data), "column": column}
