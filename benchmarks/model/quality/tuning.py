"""The recipe of the spiking model, and the search that tunes the transformers at the smallest size.

Each trial changes one hyperparameter of the best recipe so far, and the change is kept if it lowers the validation
loss. Trials train for a full epoch, because shorter runs prefer other values. The plain transformer only shows what the
aids are worth, so only its learning rate is tuned.

The spiking recipe was chosen by hand on the same validation split, with more trials than the transformers had.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from benchmarks.model.quality.recipes import Kind, Recipe, SpikingRecipe

SPIKING = SpikingRecipe(
    num_layers=2,
    table_share=0.27,
    ff_ratio=1.5,
    density=0.25,
    learning_rate=0.014,
    embedding_lr_mult=4.0,
    head_lr_mult=1.5,
    weight_decay=0.03,
)

_TRANSFORMER = {"ff_ratio": 2.67, "learning_rate": 0.006, "embedding_lr_mult": 8.0, "weight_decay": 0.1}
STARTS: Mapping[Kind, Recipe] = {
    "aided": Recipe(kind="aided", num_layers=3, table_share=0.27, **_TRANSFORMER),
    "plain": Recipe(kind="plain", num_layers=4, table_share=0.0, **_TRANSFORMER),
}

LR_FACTOR = 1.5

CHANGES: Mapping[Kind, Mapping[str, float]] = {
    "aided": {"table_share": 0.4, "ff_ratio": 1.5, "num_layers": 4, "embedding_lr_mult": 3.0, "weight_decay": 0.025},
    "plain": {},
}
"""The values to try after the learning rate, in order."""


class Trial(NamedTuple):
    change: str
    recipe: Recipe
    bits_per_byte: float


def tune(kind: Kind, validate: Callable[[Recipe], float]) -> list[Trial]:
    """Return all trials in order. `validate` trains a recipe and returns its validation loss."""
    trials = [Trial("start", STARTS[kind], validate(STARTS[kind]))]

    def try_value(name: str, value: float) -> bool:
        recipe = replace(find_best(trials).recipe, **{name: value})
        trials.append(Trial(f"{name}={value:g}", recipe, validate(recipe)))
        return find_best(trials) is trials[-1]

    # The second learning rate continues downward if the first was better, and otherwise goes up.
    rate = STARTS[kind].learning_rate
    is_lower_better = try_value("learning_rate", round(rate / LR_FACTOR, 4))
    try_value("learning_rate", round(rate / LR_FACTOR**2 if is_lower_better else rate * LR_FACTOR, 4))
    for name, value in CHANGES[kind].items():
        try_value(name, value)
    return trials


def find_best(trials: list[Trial]) -> Trial:
    return min(trials, key=lambda trial: trial.bits_per_byte)
