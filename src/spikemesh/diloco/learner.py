"""The learner, which turns a model's local training into updates, and brings the merged weights into the model.

`StepHook` decides when. At the end of a round it calls `end_round`, starts a *job* (work that may run in another
thread) that calls `compute_update_and_save`, and calls `update_model` when that job is done.

The outer optimizer, which compresses the changes, works in one of two places:

- **On the model itself.** That needs no second copy of the weights, but the training loop has to wait for it.
- **On a `Mirror`,** which is a float32 copy. The work can then run in a background thread while the loop trains on.
  The model and the mirror exchange their changes only between two jobs. The model therefore never lacks the changes
  that are on their way into the merged weights.

Only the loop's thread ever touches the model.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from spikemesh.diloco.loss_requests import LossRequests
from spikemesh.diloco.outer.optimizer import OuterOptimizer, State, check_state
from spikemesh.diloco.outer.result import Participation, RoundResult
from spikemesh.diloco.round_length import RoundLength
from spikemesh.swarm.codec import LazyTensor, Tensors
from spikemesh.swarm.codec.tensors import iter_tensor_tiles
from spikemesh.utils.coordinates import Vector

if TYPE_CHECKING:
    from spikemesh.diloco.drift_correction import DriftCorrection
    from spikemesh.diloco.mirror import Mirror
    from spikemesh.swarm.crdt import RecordSet


class RoundSummary(NamedTuple):
    """What only the model knows about a round.

    Attributes:
        max_change: The largest plausible root-mean-square change. The *self-check* withholds a larger update.
        buffers: The encoded values of the buffers that the update carries.
    """

    max_change: float = math.inf
    buffers: bytes = b""


class LocalModel(Protocol):
    """A model with its inner optimizer. The learner calls all methods but `note_update` in the loop's thread.

    A subclass inherits the methods that it has no use for.
    """

    def summarize_round(self, num_steps: int, num_workers: int) -> RoundSummary:
        """Describe the round of `num_steps` that has just ended, and prepare the inner optimizer for the next."""

    def compute_loss(self, theta: Vector) -> float | None:
        """Return the model's held-out loss. The learner has loaded the weights `theta` [A] into the model."""

    def reset(self) -> None:
        """Forget the inner optimizer's state, because the model has gone back to the merged weights."""

    def note_new_weights(self) -> None:
        """React to the learner having changed the model's weights."""
        return None

    def note_update(self, result: RoundResult, step: int) -> None:
        """In the job's thread, react to an update that is about to be published. Its round has ended at `step`."""
        return None

    def state(self, *, copy: bool) -> Tensors:
        """Return the 1-D tensors that `load_state` needs. Without `copy`, they are saved before the next step."""
        return {}

    def load_state(self, state: State) -> None:
        """Restore `state()`, or raise `InvalidData`. The vectors are valid only during this call."""
        return None


@dataclass(frozen=True, kw_only=True)
class RoundSnapshot:
    """All that a job needs to know about a round, so that the loop can already train on.

    Attributes:
        is_over: False if the round continues, because only one of its fragments is due.
        num_tokens: The tokens of the round so far.
        inner_state: The state of the model's inner optimizer at the end of a round.
    """

    participation: Participation
    step: int
    num_tokens: int
    is_over: bool = True
    summary: RoundSummary = field(default_factory=RoundSummary)
    is_dense: bool = False
    inner_state: Tensors = field(default_factory=dict)


Compress = Callable[[RoundSnapshot], RoundResult]
"""Moves the changes of a round out of the live weights, and returns them as an update."""


class Learner:
    """One worker's model, as the step hook sees it.

    Args:
        model: The model and its inner optimizer.
        outer: The outer optimizer. Its live weights are those of `mirror`, or else those of the model itself.
        round_length: Says how many steps a round has.
        mirror: The copy of the weights, if jobs run in the background.
        can_evaluate: Whether the model has held-out data. Without it, the self-check tests only an update's size.
        saves_state: Whether each round saves the unsent changes and the inner optimizer's state, so that training
            can resume exactly. That writes at least 4 bytes per parameter.
        step: The number of steps of earlier sessions.

    Attributes:
        round_steps: The number of steps in the current round.
        round_tokens: The number of tokens in the current round.
        batches_per_step: How many batches the next step should combine. A user's own loop ignores this.
        checks_loss: Whether the self-check measures an update's loss, if the model has held-out data.
        drift_correction: Set this to apply the rules for workers with different data.
        is_finishing: Set this to make the current round the last.
        has_evaluation_failed: Whether the latest measurement of a loss has raised an exception.
    """

    def __init__(
        self,
        model: LocalModel,
        outer: OuterOptimizer,
        round_length: RoundLength,
        *,
        mirror: Mirror | None = None,
        can_evaluate: bool = False,
        saves_state: bool = True,
        step: int = 0,
    ) -> None:
        self.model = model
        self.outer = outer
        self.round_length = round_length
        self.mirror = mirror
        self.can_evaluate = can_evaluate
        self.batches_per_step = 1
        self.checks_loss = True
        self.saves_state = saves_state
        self.drift_correction: DriftCorrection | None = None
        self.loss_requests = LossRequests(self.measure_loss)

        self.step = step
        self.round_steps = 0
        self.round_tokens = 0
        self.is_finishing = False
        self.has_evaluation_failed = False
        self._needs_last_round = False  # Whether a step was taken, and the last round has not ended yet.
        self._is_reset_due = False
        self._is_updating_model = False

    # --- In the loop's thread. Only the first four may be used while a job runs.

    def count_step(self, num_tokens: int) -> None:
        self.step += 1
        self.round_steps += 1
        self.round_tokens += num_tokens
        self._needs_last_round = True

    @property
    def is_round_over(self) -> bool:
        if self.is_finishing:
            # Even a last round without steps has something to send: what the earlier rounds have left unsent.
            return self._needs_last_round
        return self.round_steps >= self.round_length.num_steps

    @property
    def is_intact(self) -> bool:
        """False if an exception, such as Ctrl-C, has left the model with a mix of weights, which must not be sent."""
        is_lent = self.mirror is not None and self.mirror.is_lent
        return not (self._is_updating_model or is_lent)

    def measure_loss(self, theta: Vector) -> float | None:
        """Return the held-out loss of the weights `theta` [A], or None without held-out data."""
        # A measurement swaps `theta` in and out. After an interrupted swap, it would restore the wrong weights.
        if not self.can_evaluate or not self.is_intact:
            return None
        if theta is self.outer.live:  # The model has these weights already.
            return self.model.compute_loss(theta)
        lend_model = self.outer.use_weights if self.mirror is None else self.mirror.lend
        # The flag stays set if the measurement raises.
        self.has_evaluation_failed = True
        with lend_model(theta):
            loss = self.model.compute_loss(theta)
        self.has_evaluation_failed = False
        return loss

    def update_model(self) -> None:
        """Bring the result of the last job into the model."""
        self._is_updating_model = True
        if self._is_reset_due:
            if self.mirror is not None:
                self.mirror.overwrite_model()  # This also discards the steps that the loop took during the job.
            self.model.reset()
            self.round_steps = 0
            self.round_tokens = 0
            self._is_reset_due = False
        elif self.mirror is not None:
            self.mirror.update_model()
        self.model.note_new_weights()
        self._is_updating_model = False

    def _read_model(self) -> None:
        """Make the outer optimizer's live weights include all steps so far."""
        self.update_model()
        if self.mirror is not None:
            self.mirror.read_model()

    def interrupt_round(self, participation: Participation) -> RoundSnapshot:
        """Return the round so far, in order to send a fragment of it. Pass it to `compute_update`."""
        self._read_model()
        return RoundSnapshot(participation=participation, step=self.step, num_tokens=self.round_tokens, is_over=False)

    def end_round(self, participation: Participation) -> RoundSnapshot:
        """Start the next round, and return the one that has ended. Pass it to `compute_update`."""
        self._read_model()
        summary = self.model.summarize_round(self.round_steps, participation.num_workers)
        # With a mirror, the inner optimizer takes further steps before its state is saved.
        inner_state = self.model.state(copy=self.mirror is not None)
        snapshot = RoundSnapshot(
            participation=participation,
            summary=summary,
            step=self.step,
            num_tokens=self.round_tokens,
            is_dense=self.is_finishing,  # No round follows that could send the rest.
            inner_state=inner_state,
        )
        self.round_steps = 0
        self.round_tokens = 0
        if self.is_finishing:
            self._needs_last_round = False
        return snapshot

    def state(self) -> Tensors:
        """Return what `load_state` needs to continue in the middle of this round. Save it before the next step."""
        self._read_model()
        counters = np.array([self.step, self.round_steps, self.round_tokens], np.int64)
        return {**self.outer.state(), **self.model.state(copy=False), "learner.counters": counters}

    def load_state(self, state: State) -> None:
        """Restore `state()` or what `compute_update_and_save` has saved, on top of the current merged weights.

        Raises:
            InvalidData: If the state is damaged or belongs to a different model.
        """
        if not self.saves_state:
            return
        check_state(state, {"learner.counters": ((3,), np.int64)})
        self.outer.load_state(state)
        if self.mirror is not None:
            self.mirror.overwrite_model()
        self.model.load_state(state)
        self.step, self.round_steps, self.round_tokens = state["learner.counters"][0:3].tolist()

    # --- In jobs

    def compute_update(self, snapshot: RoundSnapshot, compress: Compress | None = None) -> RoundResult:
        """Compress a round's changes, and check the result.

        Args:
            snapshot: The result of `end_round`.
            compress: The default is `compress_largest`.

        Raises:
            UpdateWithheld: If the update fails the self-check. Call `reset` afterward.
        """
        compress = compress or self.compress_largest
        return self._check_and_record(compress(snapshot), snapshot)

    def compress_largest(self, snapshot: RoundSnapshot, records: RecordSet | None = None) -> RoundResult:
        """Compress the largest changes of a round. Only the drift correction needs the merged weights' `records`."""
        if self.drift_correction is not None:
            assert records is not None
            self.drift_correction.correct_local_update(records)
        return self.outer.compute_update(
            snapshot.participation.num_workers,
            snapshot.participation.staleness,
            is_dense=snapshot.is_dense,
            max_change=snapshot.summary.max_change,
            num_tokens=snapshot.num_tokens,
            buffers=snapshot.summary.buffers,
        )

    def _check_and_record(self, result: RoundResult, snapshot: RoundSnapshot) -> RoundResult:
        if self.can_evaluate and self.checks_loss and result.is_merged_directly:
            result = replace(result, loss_change=self.outer.check_loss(result, self.evaluate))
        if self.drift_correction is not None:
            result = self.drift_correction.record_update(result)
        self.model.note_update(result, snapshot.step)
        return replace(result, step=snapshot.step)

    def compute_update_and_save(
        self, snapshot: RoundSnapshot, compress: Compress, save: Callable[[Tensors], None]
    ) -> RoundResult:
        """Like `compute_update`, but also save the state from which training continues if the update is published.

        Args:
            save: Reads the tensors in order, and must keep nothing if reading one raises. It may get its own thread.
        """
        counters = {"learner.counters": np.array([snapshot.step, 0, 0], np.int64)}
        if self.mirror is None or not self.saves_state:
            result = self.compute_update(snapshot, compress)
            save({**snapshot.inner_state, **self.outer.state(), **counters} if self.saves_state else {})
            return result

        # With a mirror, the state is a copy, which another thread can write meanwhile. It writes the inner optimizer's
        # part during the compression, and the outer optimizer's during the check. The counters complete the file.
        compressed: Future[Tensors] = Future()
        checked: Future[Tensors] = Future()
        state = {**snapshot.inner_state, **_defer(self.outer.state(), compressed), **_defer(counters, checked)}
        with ThreadPoolExecutor(1, thread_name_prefix="saving") as thread:
            try:
                saving = thread.submit(save, state)
                result = compress(snapshot)
                compressed.set_result(self.outer.state())
                result = self._check_and_record(result, snapshot)
                checked.set_result(counters)
            finally:  # After an error, this makes `save` fail instead of waiting forever.
                compressed.cancel()
                checked.cancel()
            saving.result()
        return result

    def reset(self, theta: Vector) -> None:
        """Continue from the merged weights `theta` [A] like a worker that has just joined. Call `update_model` next."""
        self.outer.reset(theta)
        if self.drift_correction is not None:
            self.drift_correction.reset()
        self._is_reset_due = True

    def evaluate(self, theta: Vector) -> float | None:
        """Return the held-out loss of `theta` [A], or None if there is none.

        With a mirror, this waits until the loop's thread has measured the loss between two steps.
        """
        if self.mirror is None or not self.can_evaluate:
            return self.measure_loss(theta)
        return self.loss_requests.ask(theta)


def _defer(like: Tensors, values: Future[Tensors]) -> Tensors:
    """Return tensors with the names, dtypes and shapes of `like`. Reading one waits for `values`."""

    def wait_for_tiles(name: str) -> Iterable[npt.NDArray[np.generic]]:
        return iter_tensor_tiles(values.result()[name])

    return {name: LazyTensor(old.dtype, old.shape, partial(wait_for_tiles, name)) for name, old in like.items()}
