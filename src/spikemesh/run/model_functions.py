"""The functions through which a run uses its model. To everything else in `run`, a model is a flat vector."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.monitor.model_sample import ModelSample
from spikemesh.swarm.crdt import Genesis

Evaluator = Callable[[npt.NDArray[np.float32]], float]
"""Maps a flat parameter vector to its held-out loss in nats per byte."""


@dataclass(frozen=True, kw_only=True)
class ModelFunctions:
    """What a node can do with the merged weights, even if it does not train.

    `lm` has the functions of the spiking model, and `diloco` those of an attached model.

    Attributes:
        check_eval_data: Takes a dataset's path and text column, and raises `DataError` if it has no usable text.
        make_evaluator: Returns the evaluator with which a node with these options judges updates.
        make_weight_rule: Returns the function that gives a guest's update its weight, from the number of workers.
        sample: Generates text for the dashboard from the weights, their digest and their number of updates.
        load: Returns the merged weights in a node's folder as a torch module.
    """

    check_eval_data: Callable[[Path, str], None]
    make_evaluator: Callable[[Genesis, NodeConfig], Evaluator]
    make_weight_rule: Callable[[Genesis], Callable[[int], int]]
    sample: Callable[[Genesis, npt.NDArray[np.float32], bytes, int], ModelSample]
    load: Callable[[Path], Any]
