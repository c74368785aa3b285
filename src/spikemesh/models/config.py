"""What every family of models says about one of its models."""

from __future__ import annotations

from abc import abstractmethod
from functools import cached_property
from typing import ClassVar, Self

import numpy as np
import numpy.typing as npt

from spikemesh.models.base_config import BaseConfig
from spikemesh.models.graph import Graph


class ModelConfig(BaseConfig):
    """What a model is, apart from its weights. Stored in the genesis, so every field is a plain scalar.

    It may come from a stranger and decides what is allocated: a family bounds each field when it is made.
    """

    family: ClassVar[str]
    """The name by which a genesis and a model file know the family."""

    def suited_to(self, text: npt.NDArray[np.integer]) -> Self:
        """With what has to be otherwise for a text like this sample of bytes."""
        return self

    @cached_property
    @abstractmethod
    def graph(self) -> Graph:
        """The model's parts; all else follows from them."""
