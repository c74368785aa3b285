"""Sample text from the torch model, as a reference for the event engine."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from spikemesh.lm.inference import generate
from spikemesh.lm.model import ModelState, SpikingLM


class TorchSession:
    """Stands in for a session of the event engine."""

    def __init__(self, model: SpikingLM) -> None:
        self._model = model
        self._state: ModelState | None = None

    def feed(self, text: bytes, *, generated: bool = False) -> npt.NDArray[np.floating]:
        if self._state is not None:
            num_generated = self._state.num_generated + len(text) if generated else 0
            self._state = replace(self._state, num_generated=num_generated)
        with torch.no_grad():
            logits, self._state = self._model(torch.tensor([list(text)]), self._state)
        return logits[0, -1].numpy()


def generate_in_torch(model: SpikingLM, prompt: bytes, **options: Any) -> bytes:
    """Return what `generate` samples from the logits of the torch model."""
    return generate(TorchSession(model), prompt, **options)  # type: ignore[arg-type]
