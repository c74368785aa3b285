"""The evaluator with which the admin judges updates: the held-out loss of a flat parameter vector, without torch."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import numpy as np
import numpy.typing as npt

from spikemesh.lm.loading import read_model_config
from spikemesh.run.config.node_config import NodeConfig, decode_path
from spikemesh.swarm.crdt import Genesis

Evaluator = Callable[[npt.NDArray[np.float32]], float]
"""Maps a flat parameter vector to its held-out loss in nats per byte."""

SEQUENCE_BYTES = 512
MIN_SAMPLE_BYTES, MAX_SAMPLE_BYTES = 2048, 16_384
MAX_SAMPLE_COST = 1 << 34
"""Within the limits above, the sample has at most this many bytes times trainable parameters."""


def make_evaluator(genesis: Genesis, config: NodeConfig) -> Evaluator:
    """Return an evaluator on a fixed sample of `config.eval_data`, or else of the dataset's held-out part.

    Raises:
        DataError: If the text cannot be read.
        InvalidData: If the run's model is not one that this version of spikemesh can build.
    """
    from spikemesh.lm.data import Corpus
    from spikemesh.lm.data.corpus import take_eval_sequences
    from spikemesh.lm.inference import EventEngine, score_documents
    from spikemesh.lm.model import ModelWeights

    model_config = read_model_config(genesis)
    path = config.eval_data or config.data
    corpus = Corpus.load(decode_path(path) if path else None, column=config.column)
    num_bytes = max(MIN_SAMPLE_BYTES, min(MAX_SAMPLE_BYTES, MAX_SAMPLE_COST // genesis.num_coordinates))
    text = corpus.train_text if config.eval_data and not corpus.has_validation_split else corpus.held_out_text
    sample = [
        row.astype(np.uint8).tobytes() for row in take_eval_sequences(text, num_bytes=num_bytes, seq_len=SEQUENCE_BYTES)
    ]

    def evaluate(theta: npt.NDArray[np.float32]) -> float:
        with np.errstate(all="ignore"):  # A poisoned model can overflow. Its loss is then infinite or NaN.
            score = score_documents(EventEngine(*ModelWeights.from_flat(model_config, theta)), sample)
        return score.total_nats / score.num_bytes

    return evaluate


def make_lazy_evaluator(genesis: Genesis, config: NodeConfig) -> Evaluator:
    """Return an evaluator that loads its text when it is first called."""
    load = cache(lambda: make_evaluator(genesis, config))
    return lambda theta: load()(theta)
