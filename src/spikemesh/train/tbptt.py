"""Truncated backpropagation through time (TBPTT; Williams and Peng 1990).

The model's recurrent neuron state is carried from each sequence to the one that follows it in the text, but gradients
stop at the boundary. `TrainConfig.tbptt_sequences` sets how many sequences are chained in this way. With 1, no state is
carried and all batches are independent.

If consecutive steps read consecutive sequences of one passage, the model would overfit to that passage. Several
passages therefore take turns: the text that step `s` reads is continued at step `s + INTERLEAVE_STEPS`.
"""

from __future__ import annotations

import torch
from torch import Tensor

from spikemesh.models import ModelState, SpikingLM
from spikemesh.train.config import TrainConfig
from spikemesh.train.data.corpus import INTERLEAVE_STEPS, sample_batch, sample_tbptt_batch
from spikemesh.train.data.documents import Text
from spikemesh.train.step import AdamW, StepResult, backward_and_step, next_byte_loss, tbptt_loss


class TBPTTRunner:
    """Samples the batch for each training step and carries neuron state between steps.

    Batches depend only on `(seed, step)`, so a restart does not change which bytes a worker reads. The carried state is
    not saved to disk, so a restarted worker begins from the initial neuron state.
    """

    def __init__(self, text: Text, config: TrainConfig, *, seed: int) -> None:
        self._text, self._config, self._seed = text, config, seed
        self._states: dict[int, ModelState] = {}
        """The carried neuron states, keyed by the step that will continue from them."""

    def train_step(self, model: SpikingLM, optimizer: AdamW, step: int, lr: float) -> StepResult:
        """Take one optimizer step with learning rate `lr` on the batch for `step`."""
        config, loss = self._config, self.compute_loss(model, step)
        return backward_and_step(model, optimizer, loss, lr, config, config.batch_size * config.seq_len)

    def compute_loss(self, model: SpikingLM, step: int) -> Tensor:
        """Return the next-byte loss on the batch for `step`. Keep the final state to continue this batch later."""
        config = self._config
        options = {"seed": self._seed, "step": step, "batch_size": config.batch_size, "seq_len": config.seq_len}
        if config.tbptt_sequences == 1:
            return next_byte_loss(model, torch.from_numpy(sample_batch(self._text, **options)))
        tbptt_batch = sample_tbptt_batch(self._text, **options, span_sequences=config.tbptt_sequences)
        tokens, resets = torch.from_numpy(tbptt_batch.tokens), torch.from_numpy(tbptt_batch.resets)
        loss, self._states[step + INTERLEAVE_STEPS] = tbptt_loss(model, tokens, resets, self._states.pop(step, None))
        return loss
