"""Held-out loss: one number, in nats per byte, on fixed windows.

Each starts from a model at rest; or the loss is *streaming*, and the model goes on from the window before.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch

from spikemesh.models import SpikingLM
from spikemesh.progress import SILENT, Progress
from spikemesh.train.data.corpus import Corpus, Windows, held_out_windows
from spikemesh.train.step import carried_loss, next_byte_loss

HELD_OUT_BYTES = 200_000
WINDOW_TOKENS = 1024
"""Longer than a training window: the state carried along the token axis has to hold up."""
_ROWS = 16


def held_out_loss(model: SpikingLM, corpus: Corpus, progress: Progress = SILENT) -> float:
    """Nats per byte over about 200,000 held-out bytes, the same ones every time."""
    windows = held_out_windows(corpus.held_out_text, num_bytes=HELD_OUT_BYTES, num_tokens=WINDOW_TOKENS)
    return loss_on(model, windows, progress)


def loss_on(model: SpikingLM, windows: npt.NDArray[np.int64], progress: Progress = SILENT) -> float:
    """Mean nats per byte over `windows` [W, L + 1]; every window starts from a model at rest."""
    total = 0.0
    progress.begin("measuring the held-out loss", len(windows), "windows")
    with torch.no_grad():
        for start in range(0, len(windows), _ROWS):
            rows = windows[start : start + _ROWS]
            total += next_byte_loss(model, torch.from_numpy(rows)).item() * len(rows)
            progress.advance(len(rows))
    return total / len(windows)


def streaming_loss(model: SpikingLM, passages: Sequence[Windows], progress: Progress = SILENT) -> float:
    """Mean nats per byte over `passages` (`held_out_passages`), each read from its beginning to its end.

    The neurons start anew where a document does.
    """
    total, state = 0.0, None
    progress.begin("measuring the streaming loss", len(passages), "windows")
    with torch.no_grad():
        for windows in passages:
            loss, state = carried_loss(model, torch.from_numpy(windows.tokens), torch.from_numpy(windows.begins), state)
            total += loss.item()
            progress.advance(1)
    return total / len(passages)
