"""The functions through which a run uses its model. To everything else in `run`, a model is a flat vector."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from spikemesh.notices import Notice
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.usage import Costs
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.model_sample import ModelSample
from spikemesh.swarm.crdt import Genesis, Roster, Settings
from spikemesh.swarm.roles.scorer import Score
from spikemesh.utils.units import UNKNOWN_LOSS_UNIT, LossUnit

Evaluator = Callable[[npt.NDArray[np.float32]], float]
"""Maps a flat parameter vector to its loss on a fixed sample."""


@dataclass(frozen=True)
class DatasetRequest:
    """The dataset that the admin wants for the run's remaining tokens. `Run.steer` describes the other fields."""

    location: str | Path
    column: str | None
    remaining_tokens: int
    accept_data: bool


@dataclass(frozen=True, kw_only=True)
class ModelFunctions:
    """What a node can do with the merged weights, even if it does not train.

    `models` has the functions of language models. Only the user's script has the code of an attached model, so the
    functions that would need it are None.

    Attributes:
        applies_to: Returns whether these functions are for the model of a run.
        loss_unit: How to show the model's loss.
        select_card: Takes the node's option `device`, before any of the model's code runs.
        check_eval_data: Takes a dataset's path and text column, and raises `DataError` if it has no usable text.
        make_evaluator: Returns the evaluator with which the admin's commands measure updates on a node.
        make_screening_model: Returns the functions with which a node with these options would screen the updates of
            guests. If the third argument says that it is a sealer already, this raises a `SpikemeshError` unless they
            can work.
        make_scorer: Returns the function with which the sealer in this folder measures the validation curve.
        describe_new_dataset: Checks a dataset for the admin's node. Returns the value of
            `Settings.dataset`, and what the admin should know.
        estimate_typical_costs: Returns what a typical worker uses under these decisions.
        sample: Generates text for the dashboard from the weights, their digest and their number of updates.
        load: Returns the merged weights in a node's folder as a torch module.
    """

    applies_to: Callable[[Genesis], bool] = lambda _: True
    loss_unit: LossUnit = UNKNOWN_LOSS_UNIT
    select_card: Callable[[str], None] = lambda _: None
    check_eval_data: Callable[[str | Path, str], None] | None = None
    make_evaluator: Callable[[Genesis, NodeConfig, Settings], Evaluator] | None = None
    make_screening_model: Callable[[Genesis, NodeConfig, bool, Settings], ScreeningModel] | None = None
    make_scorer: Callable[[Genesis, RunFolder], Score] | None = None
    describe_new_dataset: Callable[[Genesis, NodeConfig, DatasetRequest], tuple[bytes, list[Notice]]] | None = None
    estimate_typical_costs: Callable[[Roster], Costs] | None = None
    sample: Callable[[Genesis, npt.NDArray[np.float32], bytes, int], ModelSample] | None = None
    load: Callable[[Path], Any] | None = None

    def for_run(self, genesis: Genesis) -> ModelFunctions:
        """Return the functions that apply to this run. A node can follow a run whose model it has no code for."""
        return self if self.applies_to(genesis) else ModelFunctions()
