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
    """The architecture and size of a model.

    The config is stored in model files and in the genesis, which is the immutable description of a training run. A
    config can therefore come from an untrusted peer. The config decides how much memory is allocated, so a subclass
    must set bounds on every field.
    """

    family: ClassVar[str]
    """The name that identifies the subclass in a genesis or a model file."""

    def adapt_to_data(self, sample: npt.NDArray[np.integer]) -> Self:
        """Return a config that suits `sample`, some bytes of the training text. By default, nothing changes."""
        return self

    @cached_property
    @abstractmethod
    def graph(self) -> Graph:
        """The model's layers and connections. Training, initialization and inference all work from this graph."""
