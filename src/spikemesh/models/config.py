"""The base class of model configs. Each model family (architecture) is one subclass."""

from __future__ import annotations

from abc import abstractmethod
from functools import cached_property
from typing import ClassVar, Self

import numpy as np
import numpy.typing as npt

from spikemesh.config import BaseConfig
from spikemesh.models.graph import Graph


class ModelConfig(BaseConfig, frozen=True, kw_only=True, dict=True):
    """The architecture and size of a model, stored in the genesis and in model files.

    A config can come from an untrusted peer and decides how much memory is allocated, so a subclass must bound every
    field.
    """

    family: ClassVar[str]
    """The name that identifies the subclass in a genesis or a model file."""

    def adapt_to_data(self, sample: npt.NDArray[np.integer]) -> Self:
        """Return this config, adjusted if necessary to a sample of bytes from the training data."""
        return self

    @cached_property
    @abstractmethod
    def graph(self) -> Graph:
        """The structure of the model. The torch module, the initializer and the inference engine are built from it."""
