"""Build the function that maps a flat parameter vector to its held-out loss, in nats per byte, without torch.

A sealer uses it to test an update from a guest (a worker without an invite) before that update counts. The admin's
commands use it to measure what updates have done to the model. Both compare losses, so every call scores the same
sample of text. The sample is drawn at random from a large dataset, so that a guest cannot know it.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt

from spikemesh.errors import DataError
from spikemesh.lm.dataset import read_run_dataset
from spikemesh.lm.loading import read_model_config
from spikemesh.run.config.node_config import NodeConfig, decode_dataset, encode_dataset
from spikemesh.run.model_functions import Evaluator
from spikemesh.swarm.crdt import Genesis

MAX_ATTEMPTS = 6
"""A download is given up within seconds, because a starting node waits for it."""

SEQUENCE_BYTES = 512
MIN_SAMPLE_BYTES = 2048
MAX_SAMPLE_BYTES = 16_384
MAX_SAMPLE_COST = 1 << 34
"""The limit on the sample's bytes times the model's trainable parameters. `MIN_SAMPLE_BYTES` takes precedence."""


def make_evaluator(genesis: Genesis, config: NodeConfig) -> Evaluator:
    """Return an evaluator for the run that `genesis` defines, on a node with the options `config`.

    The sample comes from `config.eval_data` if that is set, and otherwise from the held-out part of the training data.

    Raises:
        DataError: If the text cannot be read.
        InvalidData: If the run's model is not one that this version of spikemesh can build.
    """
    from spikemesh.lm.data import Corpus, take_spaced_pieces
    from spikemesh.lm.data.files import Retrier
    from spikemesh.lm.inference import Runtime, score_documents
    from spikemesh.lm.model import ModelWeights
    from spikemesh.lm.worker_data import get_run_dataset

    model_config = read_model_config(genesis)
    if location := config.eval_data or config.data:
        corpus = Corpus.load(decode_dataset(location), column=config.column)
    elif read_run_dataset(genesis).source is None:
        corpus = Corpus.load()  # The run is private, and any text shows a harmful update better than none.
    else:
        files = get_run_dataset(genesis, config).open_files(Retrier(MAX_ATTEMPTS))
        corpus = Corpus.sample(files, first_piece=secrets.randbits(32))
    # A larger model gets a smaller sample, so that judging an update does not take too long.
    num_bytes = max(MIN_SAMPLE_BYTES, min(MAX_SAMPLE_BYTES, MAX_SAMPLE_COST // genesis.num_coordinates))
    text = corpus.held_out_text
    if config.eval_data and not corpus.listing.validation:
        # `Corpus.load` splits every dataset. The node does not train on `eval_data`, so take the larger part.
        text = corpus.train_text
    if not len(text):
        raise DataError("none of the dataset is held out, because its documents are too much alike.")
    sample = take_spaced_pieces(text, num_pieces=num_bytes // SEQUENCE_BYTES, piece_bytes=SEQUENCE_BYTES)

    def evaluate(theta: npt.NDArray[np.float32]) -> float:
        # A poisoned model can overflow. The loss is then infinite or NaN, for which a sealer refuses the update.
        score = score_documents(Runtime(ModelWeights.from_flat(model_config, theta)), sample)
        return score.total_nats / score.num_bytes

    return evaluate


def check_eval_data(location: str | Path, column: str) -> None:
    """Raise `DataError` if the dataset at `location` has no usable text."""
    from spikemesh.lm.data import Corpus

    Corpus.load(location, column=column)


def make_eval_options(eval_data: str | Path | None, column: str) -> Mapping[str, object]:
    """Return the options that make a node judge updates on `eval_data`. Raise `DataError` if it has no usable text."""
    if eval_data is None:
        return {}
    check_eval_data(eval_data, column)
    return {"eval-data": encode_dataset(eval_data), "column": column}
