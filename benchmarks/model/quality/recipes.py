"""A recipe: everything that determines one training run."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Literal

from spikemesh.lm.model import ModelConfig
from spikemesh.lm.train import TrainConfig

Kind = Literal["spiking", "transformer"]


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """A model, its optimizer and its budget.

    Attributes:
        model: The model's shape, without merges. Those are learned from the corpus, as `spikemesh init` does.
        train: The batch shape and the optimizer. Its numbers of rounds and steps are not used.
        cpu_s: The CPU time to train for, on one thread. The learning rate decays over this time.
    """

    kind: Kind
    model: ModelConfig
    train: TrainConfig
    cpu_s: int
    seed: int = 0

    def change(self, **values: Any) -> Recipe:
        """Return a copy with other values for some keys of the two configs."""
        model_values = {key: value for key, value in values.items() if key in ModelConfig.__struct_fields__}
        train_values = {key: value for key, value in values.items() if key not in model_values}
        return replace(self, model=self.model.replace(**model_values), train=self.train.replace(**train_values))

    def to_dict(self) -> dict[str, Any]:
        configs = {"model": self.model.to_dict(), "train": self.train.to_dict()}
        return {"kind": self.kind, "cpu_s": self.cpu_s, "seed": self.seed, **configs}
