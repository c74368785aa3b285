"""Truncated backpropagation through time (TBPTT; Williams and Peng 1990).

The model's recurrent neuron state is carried from each sequence to the one that follows it in the text, but gradients
stop at the boundary. `TrainConfig.tbptt_sequences` sets how many sequences are chained in this way. With 1, no state is
carried and all batches are independent.

If consecutive steps read consecutive sequences of one passage, the model would overfit to that passage. Several
passages therefore take turns: the text that step `s` reads is continued at step `s + INTERLEAVE_STEPS`.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from spikemesh.diloco.outer.result import StepReport
from spikemesh.lm.data.documents import ConcatenatedText, Text
from spikemesh.lm.data.stream import INTERLEAVE_STEPS, BatchStream, Pieces, Position, SpanStream, TextPieces
from spikemesh.lm.model import ModelState, SpikingLM
from spikemesh.lm.tokenizer import Tokenizer
from spikemesh.lm.train.accumulation import Batch, GradientAccumulator
from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.device import DevicePlan
from spikemesh.lm.train.optimizer import InnerOptimizer
from spikemesh.lm.train.step import clip_and_step


def stream_batches(
    text: Text | Pieces, tokenizer: Tokenizer, config: TrainConfig, *, seed: int, position: Position | None = None
) -> BatchStream:
    """Return the batches that a worker with this seed reads of a text in memory, or of a dataset."""
    pieces = TextPieces(text) if isinstance(text, np.ndarray | ConcatenatedText) else text
    spans = SpanStream(
        pieces, tokenizer, seq_len=config.seq_len, span_sequences=config.tbptt_sequences, seed=seed, position=position
    )
    return BatchStream(spans, config.batch_size)


class TBPTTRunner:
    """Trains on one batch after another, and carries neuron state between them.

    The carried state is not saved to disk, so a restarted worker begins from the initial neuron state.

    `accumulator` computes the gradients. By default, it runs the whole batch at once in float32.
    """

    def __init__(
        self, batches: BatchStream, config: TrainConfig, *, accumulator: GradientAccumulator | None = None
    ) -> None:
        self._batches = batches
        self._config = config
        self._accumulator = accumulator or GradientAccumulator(DevicePlan(micro_batch=config.batch_size))
        self._states: dict[int, ModelState] = {}
        """The carried neuron states, keyed by the step that will continue from them."""

    def reset(self) -> None:
        """Forget the carried neuron states."""
        self._states.clear()

    def train_step(self, model: SpikingLM, optimizer: InnerOptimizer, step: int, lr: float) -> StepReport:
        """Take one optimizer step with learning rate `lr` on the next batch. The loss is in nats per byte."""
        tokens, resets = self._batches.read_batch()
        carries_state = self._config.tbptt_sequences > 1
        batch = Batch(torch.from_numpy(tokens), torch.from_numpy(resets) if carries_state else None)
        loss, grad_norm = self.backward(model, step, batch)
        clip_and_step(model, optimizer, grad_norm, lr, self._config)
        targets = tokens[:, 1:]
        num_bytes = self._batches.spans.tokenizer.count_bytes(targets)
        return StepReport(loss=loss.item() * targets.size / num_bytes, num_tokens=targets.size, num_bytes=num_bytes)

    def backward(self, model: SpikingLM, step: int, batch: Batch) -> tuple[Tensor, Tensor]:
        """Store the gradient for the batch of `step` in the model. Return the loss per token, and the norm."""
        loss, grad_norm, state = self._accumulator.backward(model, batch._replace(state=self._states.get(step)))
        self._states.pop(step, None)
        if state is not None:
            self._states[step + INTERLEAVE_STEPS] = state
        return loss, grad_norm
