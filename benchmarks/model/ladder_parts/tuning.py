"""The search that tunes the transformer's recipe.

It tries both optimizers, and then visits the hyperparameters in order, with two trials each. The first raises the value
by one step. If that lowers the validation loss, the second raises it by another step, and otherwise it lowers it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from benchmarks.model.ladder_parts.recipes import WIDTH_STEP, Recipe


class Trial(NamedTuple):
    name: str
    recipe: Recipe
    bits_per_byte: float


def _move_learning_rate(recipe: Recipe, num_steps: int) -> Recipe:
    return recipe.change(learning_rate=round(recipe.train.learning_rate * 1.6**num_steps, 5))


def _move_width(recipe: Recipe, num_steps: int) -> Recipe:
    return recipe.change_width(recipe.model.d_model + WIDTH_STEP * num_steps)


def _move_seq_len(recipe: Recipe, num_steps: int) -> Recipe:
    """Keep the number of tokens in a batch."""
    factor = 2**num_steps
    recipe = recipe.change_seq_len(round(recipe.train.seq_len * factor))
    return recipe.change(batch_size=round(recipe.train.batch_size / factor))


def _move_batch_size(recipe: Recipe, num_steps: int) -> Recipe:
    return recipe.change(batch_size=round(recipe.train.batch_size * 1.6**num_steps))


HYPERPARAMETERS = {
    "learning_rate": _move_learning_rate,
    "d_model": _move_width,
    "seq_len": _move_seq_len,
    "batch_size": _move_batch_size,
}
"""Each function moves a key of the configs by some steps."""


def tune(start: Recipe, validate: Callable[[Recipe], float]) -> list[Trial]:
    """Return all trials in order. `validate` trains a recipe and returns its validation loss."""

    def run_trial(key: str, recipe: Recipe) -> Trial:
        values = recipe.model.to_dict() | recipe.train.to_dict()
        return Trial(f"{key}={values[key]}", recipe, validate(recipe))

    trials = [Trial("start", start, validate(start))]
    trials.append(run_trial("optimizer", start.switch_optimizer()))
    for key, move in HYPERPARAMETERS.items():
        best = find_best(trials)
        raised = run_trial(key, move(best.recipe, 1))
        num_steps = 2 if raised.bits_per_byte < best.bits_per_byte else -1
        trials += [raised, run_trial(key, move(best.recipe, num_steps))]
    return trials


def find_best(trials: list[Trial]) -> Trial:
    return min(trials, key=lambda trial: trial.bits_per_byte)
