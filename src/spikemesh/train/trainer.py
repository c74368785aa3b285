"""Our own way to train a run's model: a text, an optimiser and a device, with an `Author` for what is published.

Everything is synchronous and not thread-safe: the node calls it from one worker thread. Letters: A coordinate.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from spikemesh.codec import Pieces
from spikemesh.memory import keep_freed_memory
from spikemesh.models import ModelConfig, SpikeMeter, SpikingLM, model_from_tensors
from spikemesh.outer.optimizer import OuterOptimizer, Expected, Floats, State, Update, check_state
from spikemesh.snn import prefers_sparse
from spikemesh.train.config import TrainConfig
from spikemesh.train.data.corpus import held_out_windows
from spikemesh.train.data.documents import Text
from spikemesh.train.evaluation import loss_on
from spikemesh.train.reader import Reader
from spikemesh.train.step import AdamW

Poll = Callable[[], Floats | None]


@dataclass(frozen=True, kw_only=True)
class StepStatistics:
    """After one inner step: its number since this volunteer's start, loss (nats per byte), spikes per neuron and
    token, bytes trained on in the step."""

    step: int
    loss: float
    spike_rate: float
    learning_rate: float
    num_tokens: int


class Trainer:
    """One volunteer's model, optimiser and text.

    `tensors` is the run's start (`models.to_tensors`), `text` the volunteer's share, `seed` its own: batches are a pure
    function of (seed, step), and what the neurons remember of earlier ones is not kept (`Reader`). `judge` needs
    `held_out`, a text that nobody trains on. `sparse` keeps nothing but synapses (`SpikingLM`); None: where that is
    faster. What goes in and out is the same. Raises `InvalidData` when the tensors do not fit the config.
    """

    def __init__(
        self,
        config: ModelConfig,
        recipe: TrainConfig,
        tensors: Mapping[str, npt.NDArray[Any]],
        text: Text,
        *,
        seed: int,
        held_out: Text | None = None,
        grid_exponent: int = -26,
        sparse: bool | None = None,
        device: str = "cpu",
    ) -> None:
        keep_freed_memory()
        self.recipe, self._device = recipe, torch.device(device)
        sparse = self._device.type == "cpu" and prefers_sparse() if sparse is None else sparse
        self.model: SpikingLM = model_from_tensors(config, tensors, sparse=sparse).to(self._device)
        self._optimiser = AdamW(self.model, recipe)
        self.author = OuterOptimizer(self.model, recipe, grid_exponent=grid_exponent, rates=self._optimiser.rate_scales)
        self._reader, self._held_out = Reader(text, recipe, seed=seed), held_out
        self._step = self._round_steps = 0
        self._progress = 0.0
        self._optimiser.is_shared = True  # until a round has shown otherwise: the first one matters most

    @property
    def step(self) -> int:
        """Inner steps since this volunteer's start."""
        return self._step

    @property
    def round_steps(self) -> int:
        """Inner steps since the last `extract`."""
        return self._round_steps

    def evaluate(self) -> float | None:
        """Nats per byte of the merged weights, on as much of the held-out text as a step trains on; None without any.

        Only right while no step of the round is taken, when the live weights are the merged ones.
        """
        if self._held_out is None:
            return None
        num_tokens, num_bytes = self.recipe.num_tokens, self.recipe.num_tokens * self.recipe.batch_size
        return loss_on(self.model, held_out_windows(self._held_out, num_bytes=num_bytes, num_tokens=num_tokens))

    def rebase(self, theta: Floats) -> None:
        """`Author.absorb`."""
        self.author.rebase(theta)

    def train(
        self,
        num_steps: int,
        progress: float,
        poll: Poll | None = None,
        on_step: Callable[[StepStatistics], None] | None = None,
    ) -> None:
        """Take `num_steps` inner steps from `progress` in [0, 1] of the run on.

        Between steps `poll` may return newer merged weights, which are absorbed mid-round. An exception from `poll`
        or `on_step` leaves the learner between two steps: nothing is lost.
        """
        for number in range(num_steps):
            theta = poll() if poll is not None else None
            if theta is not None:
                self.rebase(theta)
            statistics = self._train_step(progress + number / self.recipe.num_steps)
            if on_step is not None:
                on_step(statistics)

    def _train_step(self, progress: float) -> StepStatistics:
        recipe = self.recipe
        rate = recipe.rate_at(progress, self._step / recipe.num_steps)
        with SpikeMeter(self.model) as meter:
            result = self._reader.train_step(self.model, self._optimiser, self._step, rate)
        self._progress = progress
        self._step += 1
        self._round_steps += 1
        self.author.num_tokens += result.num_tokens
        return StepStatistics(
            step=self._step,
            loss=result.loss,
            spike_rate=meter.mean_rate,
            learning_rate=rate,
            num_tokens=result.num_tokens,
        )

    def compute_update(self, num_authors: int, staleness: float = 0.0, is_alone: bool = False) -> Update:
        """`Author.extract`, after at least one step."""
        if self._round_steps == 0:
            raise ValueError("nothing to publish: call train first")
        middle = self._progress - (self._round_steps - 1) / 2 / self.recipe.num_steps
        self._round_steps, self._optimiser.is_shared = 0, num_authors > 1 and not is_alone
        return self.author.compute_update(num_authors, staleness, is_alone, middle=min(middle, 1.0))

    def state(self) -> dict[str, npt.NDArray[Any] | Pieces]:
        """As `Author.state`, with the optimiser's."""
        return {
            **self.author.state(),
            "adam.first": self.author.in_pieces(self._optimiser.first),
            "adam.second": self.author.in_pieces(self._optimiser.second),
            "steps": np.array([self._step, self._round_steps], np.int64),
            "round": np.array([self._progress, self._optimiser.is_shared], np.float64),
        }

    def load_state(self, state: State) -> None:
        """Continue where `state()` was taken. Another optimiser's lacks the moments of this one, which begins anew.

        `InvalidData` if it is not this run's.
        """
        self.author.load_state(state)
        vector = ((self.author.layout.num_coordinates,), np.float32)
        own: Expected = {"adam.first": vector, "adam.second": vector, "steps": ((2,), np.int64)}
        if not own.keys() & state.keys():
            return
        check_state(state, own)
        self._step, self._round_steps = (int(n) for n in state["steps"])
        optimiser = self._optimiser
        if "round" in state:  # not in that of earlier versions
            check_state(state, {"round": ((2,), np.float64)})
            self._progress, optimiser.is_shared = float(state["round"][0]), bool(state["round"][1])
        optimiser.num_steps = self._step
        optimiser.first = self.author.layout.unflatten_values(self.model, state["adam.first"])
        optimiser.second = self.author.layout.unflatten_values(self.model, state["adam.second"])
