"""Pause a worker whose training can only waste the budget or harm the model, until the admin has acted."""

from __future__ import annotations

from collections.abc import Iterable

from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.divergence import SPIKE_RATIO
from spikemesh.run.monitor.steering import list_changes
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.utils.units import ID_DIGITS

NUM_RISEN_POINTS = 3
"""Training often recovers from a spike in the validation loss, so a worker waits for this many high points."""
NUM_BRAKING_POINTS = 3
"""A public run gets this many more, at each of which its aggregators shorten their steps."""

NUM_SILENT_STEPS = 100
"""Neurons can fall silent for a few steps, and then fire again."""

HINT = (
    "It resumes once the admin has acted, and `spikemesh status FOLDER` says how. To train regardless, run "
    "`spikemesh config FOLDER --set pause-on-harm=false`, and start the node again."
)


class HarmCheck:
    """Finds a forged model, a diverged run and silent neurons. Any thread may call `get_pause_reason`.

    Args:
        has_similar_data: Whether the worker trains on text like the run's validation set.
    """

    def __init__(self, ledger: Ledger, *, has_similar_data: bool) -> None:
        self._ledger = ledger
        self._has_similar_data = has_similar_data
        self._training_loss = 0.0
        self._num_silent_steps = 0
        self._silent_under: object = None

    def record_step(self, training_loss: float | None, problems: Iterable[Notice]) -> None:
        """Note the moving average of the loss, in nats per byte, and what the step's metrics have shown."""
        self._training_loss = training_loss or 0.0
        decisions = self._get_decisions()
        num_earlier = self._num_silent_steps if self._silent_under == decisions else 0
        is_silent = any(problem.code is Code.NEURONS_SILENT for problem in problems)
        self._num_silent_steps = num_earlier + 1 if is_silent else 0
        self._silent_under = decisions

    def get_pause_reason(self) -> Notice | None:
        if (wrong := self._ledger.sum_check.wrong) is not None:
            cause = Code.WRONG_SUM
            text = f"the key {wrong.signer.hex()[:ID_DIGITS]} has signed a model that is not the sum of its updates"
        elif self._num_silent_steps >= NUM_SILENT_STEPS and self._silent_under == self._get_decisions():
            cause = Code.NEURONS_SILENT
            text = "the neurons have stopped firing, so they cannot learn"
        elif self._has_diverged():
            cause = Code.TRAINING_DIVERGES
            text = "the validation loss has risen and does not recover"
        else:
            return None
        return Notice.warning(Code.PAUSED_FOR_HARM, f"training is paused, because {text}", hint=HINT, cause=cause)

    def _get_decisions(self) -> object:
        """Return a value that changes with each rollback and each new setting, after which the worker tries again."""
        return self._ledger.manifest.body.rollback_id, self._ledger.roster.settings

    def _has_diverged(self) -> bool:
        curve = self._ledger.records.curve
        changes = list_changes(self._ledger.roster)
        # The validation set is from the first dataset, so another one can raise its loss without any fault.
        if not curve or not self._has_similar_data or any(change.has_new_dataset for change in changes):
            return False
        rate_changes = [change.num_tokens for change in changes if change.old_learning_rate is not None]
        start_tokens = max(rate_changes, default=0)
        num_points = NUM_RISEN_POINTS + (NUM_BRAKING_POINTS if self._ledger.roster.genesis.is_public else 0)
        recent = [point.loss_nats for point in curve[-num_points:] if point.num_tokens > start_tokens]
        best = min(point.loss_nats for point in curve)
        if len(recent) < num_points or min(recent) <= SPIKE_RATIO * best:
            return False
        is_recovering = recent[-1] < recent[-NUM_RISEN_POINTS]
        # `init` has warned of a budget of many epochs, so memorizing the text is the founder's choice.
        is_overfitting = self._training_loss <= best
        return not is_recovering and not is_overfitting
