"""A text as one learner reads it: step after step, with what the neurons carry from each window to the next.

That is truncated back-propagation through time (Williams & Peng 1990): what was read before a window is in the state,
and no gradient goes back to it.
"""

from __future__ import annotations

import torch
from torch import Tensor

from spikemesh.models import ModelState, SpikingLM
from spikemesh.train.config import TrainConfig
from spikemesh.train.data.corpus import INTERLEAVED, batch, passage_batch
from spikemesh.train.data.documents import Text
from spikemesh.train.step import AdamW, StepResult, carried_loss, descend, next_byte_loss


class Reader:
    """What is read at a step is a pure function of (seed, step). What the neurons remember is kept nowhere else:

    a volunteer that was killed and comes back reads the same bytes, with neurons that are at rest.
    """

    def __init__(self, text: Text, recipe: TrainConfig, *, seed: int) -> None:
        self._text, self._recipe, self._seed = text, recipe, seed
        self._carried: dict[int, ModelState] = {}
        """By the step that goes on with it."""

    def train_step(self, model: SpikingLM, optimiser: AdamW, step: int, rate: float) -> StepResult:
        """Read the windows of this step and learn from them at learning rate `rate`."""
        recipe = self._recipe
        return descend(model, optimiser, self.loss(model, step), rate, recipe, recipe.batch_size * recipe.num_tokens)

    def loss(self, model: SpikingLM, step: int) -> Tensor:
        """Of the windows of this step: `next_byte_loss`, given also what the neurons remember."""
        recipe = self._recipe
        draw = {"seed": self._seed, "step": step, "batch_size": recipe.batch_size, "num_tokens": recipe.num_tokens}
        if recipe.passage_windows == 1:
            return next_byte_loss(model, torch.from_numpy(batch(self._text, **draw)))
        windows = passage_batch(self._text, **draw, num_windows=recipe.passage_windows)
        tokens, begins = torch.from_numpy(windows.tokens), torch.from_numpy(windows.begins)
        loss, self._carried[step + INTERLEAVED] = carried_loss(model, tokens, begins, self._carried.pop(step, None))
        return loss
