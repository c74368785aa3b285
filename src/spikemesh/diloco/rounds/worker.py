"""The service that a node offers to a training loop, and the statistics of that loop.

The loop runs in a thread of its own, and uses this service through `spikemesh.diloco.hook.StepHook`. The node never
touches the model. It hands out merged weights, and receives updates, saved states and metrics.

`Worker.rounds` does that exchange, and `Worker.loss_monitor` warns if the merged model's held-out loss rises. `Worker`
itself starts and stops the loop for `run/join.py`, and reports its progress for `spikemesh status`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from spikemesh.diloco.outer.result import StepReport
from spikemesh.diloco.policy import MemberRounds, RoundPolicy
from spikemesh.diloco.rounds.curve_points import CurvePoints
from spikemesh.diloco.rounds.harm import HarmCheck
from spikemesh.diloco.rounds.held_out_loss import MIN_CHECK_PERIOD_S, Evaluate, LossMonitor
from spikemesh.diloco.rounds.manager import LoopState, RoundManager
from spikemesh.diloco.rounds.throughput import ThroughputMeter
from spikemesh.errors import DuplicateKey
from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.curves.points import Point
from spikemesh.run.monitor.statistics import DatasetStatistics, WorkerStatistics
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.units import UNKNOWN_LOSS_UNIT, LossUnit, format_count

Result = TypeVar("Result")

MIN_FRUITLESS_ROUNDS = 5
"""A worker reports that it does not advance the run once this many of its updates in a row were not merged."""


@dataclass
class _StepTotals:
    """The metrics of this session's steps. `loss` is a moving average."""

    num_steps: int = 0
    num_tokens: int = 0
    num_bytes: int = 0
    loss: float | None = None
    is_loss_finite: bool = True
    metrics: dict[str, float] = field(default_factory=dict)

    def add(self, report: StepReport) -> None:
        self.num_steps += 1
        self.num_tokens += report.num_tokens
        self.num_bytes += report.num_bytes
        # JSON cannot hold a number that is not finite.
        self.metrics = {
            name: value for name, value in report.metrics.items() if math.isfinite(value) and "/" not in name
        }
        if report.loss is None:
            return
        self.is_loss_finite = math.isfinite(report.loss)
        if self.is_loss_finite:  # One NaN would stay in the average forever.
            self.loss = report.loss if self.loss is None else 0.9 * self.loss + 0.1 * report.loss


class _RoundStart(NamedTuple):
    """The moment at which training started a round or continued it."""

    rollback_id: int = -1
    round: int = 0
    num_tokens: int = 0
    num_bytes: int = 0
    num_other_tokens: int = 0
    time_s: float = 0.0


class ReaderStatus(NamedTuple):
    """The state of the code that reads the loop's dataset."""

    wait_reason: Notice | None = None
    """Why the loop has no text to train on, or None if it has."""
    notices: tuple[Notice, ...] = ()
    num_downloaded_bytes: int = 0
    """The traffic of this session."""
    dataset: DatasetStatistics | None = None
    """The name and the size of the dataset, which the admin may replace."""


class Worker:
    """Serves one training loop.

    Args:
        loop: Runs the training loop with this worker. It returns once `rounds` is finished or stopping.
        folder: The node's folder, where the optimizer state is saved.
        dataset: The dataset statistics from the node's previous sessions.
        has_own_data: Whether the loop trains on the user's data, instead of the run's.
        get_reader_status: Returns the current state of the dataset's reader.
        close: Ends whatever the loop keeps running between calls of `run`, such as a download.
        get_pause_reason: Returns the reason while training should pause, and None otherwise.
        check_loss: Runs `LossMonitor.check` in the loop's thread, after the loop has returned.
        policy: Replaces a member's policy of rounds for as long as it applies.
        loss_unit: How to show the losses that the loop reports.
        check_metrics: Returns a notice for each problem that the metrics of the latest step show.
        harm: Pauses training that has gone wrong.
        restart_hint: How to continue after the node has stopped, if not with `spikemesh join`.
    """

    def __init__(
        self,
        *,
        node: Node,
        loop: Callable[[Worker], Awaitable[None]],
        folder: Path,
        dataset: DatasetStatistics | None = None,
        has_own_data: bool = True,
        get_reader_status: Callable[[], ReaderStatus] = ReaderStatus,
        close: Callable[[], None] = lambda: None,
        get_pause_reason: Callable[[], Notice | None] = lambda: None,
        check_loss: Callable[[LossMonitor], Awaitable[None]] | None = None,
        policy: RoundPolicy | None = None,
        loss_unit: LossUnit = UNKNOWN_LOSS_UNIT,
        check_metrics: Callable[[Mapping[str, float]], Iterable[Notice]] = lambda _: (),
        harm: HarmCheck | None = None,
        restart_hint: str = "",
    ) -> None:
        def get_any_pause_reason() -> Notice | None:
            return get_pause_reason() or (None if harm is None else harm.get_pause_reason())

        self._node = node
        self._loop = loop
        self._harm = harm
        self.rounds = RoundManager(node=node, folder=folder, get_pause_reason=get_any_pause_reason, policy=policy)
        self.clock = node.clock
        self._state = "starting"
        self._totals = _StepTotals()
        self._round_start = _RoundStart()
        self._next_measurement_tokens = 0
        self._throughput = ThroughputMeter()
        self._curves = CurvePoints(loss_unit)
        self._num_run_tokens = 0
        self.loss_monitor = LossMonitor(node, folder, loss_unit, self._curves.add_held_out_loss)
        self._get_pause_reason = get_pause_reason
        self._check_loss = check_loss
        self._check_metrics = check_metrics
        self._restart_hint = restart_hint
        self._dataset = dataset
        self._before_dataset = _StepTotals()  # The steps of this session that were on earlier datasets.
        self._has_own_data = has_own_data
        self._get_reader_status = get_reader_status
        self._close = close

    # --- In the node's event loop

    async def run(self) -> None:
        """Serve the loop until the run's budget is spent. Call this again after `wait_until_unfinished`.

        If canceled, ask the loop to stop, and serve it until it has published its update or saved its state.
        """
        self._event_loop = asyncio.get_running_loop()
        training = asyncio.ensure_future(self._loop(self))
        try:
            await asyncio.shield(training)
        except asyncio.CancelledError:
            self.rounds.stop()
            with contextlib.suppress(DuplicateKey):  # This error would restart the stopping node with a new key.
                await training
            raise
        await self._check_loss_if_due()
        self._state = "done"

    async def wait_until_unfinished(self) -> None:
        """Wait until the admin raises the budget or removes updates, or until a partition's updates stop counting.

        The last updates of other workers may still arrive, so keep measuring the merged model meanwhile.
        """
        async with asyncio.TaskGroup() as group:
            checking = group.create_task(self._check_loss_forever())
            await self._node.admission.wait_for(lambda: self.rounds.state is not LoopState.FINISHED)
            checking.cancel()
        self._state = "starting"

    def close(self) -> None:
        self._close()

    async def _check_loss_forever(self) -> None:
        while True:
            await self._check_loss_if_due()
            await self._node.clock.sleep(MIN_CHECK_PERIOD_S)

    async def _check_loss_if_due(self) -> None:
        may_measure = self.rounds.state is LoopState.FINISHED and self._get_pause_reason() is None
        if self._check_loss is not None and self.loss_monitor.is_check_due and may_measure:
            await self._check_loss(self.loss_monitor)

    @property
    def is_training(self) -> bool:
        """Whether the loop takes steps, and is neither paused nor waiting for data. Any thread may ask."""
        return self._state == "training" and not (self.rounds.pause_reason or self._get_reader_status().wait_reason)

    def statistics(self) -> WorkerStatistics:
        rounds = self.rounds
        totals = self._totals
        losses = self.loss_monitor.losses
        pause_reason = rounds.pause_reason or self._get_reader_status().wait_reason
        return WorkerStatistics(
            state="paused" if pause_reason else self._state,
            pause_reason=pause_reason,
            round=rounds.num_completed,
            step=totals.num_steps,
            num_tokens=totals.num_tokens,
            tokens_per_s=self._throughput.tokens_per_s,
            bytes_per_s=self._throughput.bytes_per_s,
            loss=totals.loss,
            held_out_loss=losses[-1].loss_nats if losses else None,
            eta_s=self._estimate_remaining_s(),
            metrics=totals.metrics,
            num_unpublished=rounds.unpublished.num_updates,
            notices=tuple(self._find_notices()),
            restart_hint=self._restart_hint,
        )

    def take_points(self) -> list[Point]:
        return self._curves.take()

    def _estimate_remaining_s(self) -> float | None:
        records = self.rounds.newest_records
        if records.budget_tokens is None:
            return None
        return self._throughput.estimate_remaining_s(max(0, records.budget_tokens - records.num_tokens))

    def _find_notices(self) -> Iterator[Notice]:
        if not self._totals.is_loss_finite:
            hint = "Check your dataset and lower the learning rate."
            yield Notice.warning(Code.LOSS_NOT_FINITE, "the training loss is not finite", hint=hint)
        unpublished = self.rounds.unpublished
        if unpublished.num_updates:
            is_recent = unpublished.round >= self.rounds.num_completed - 1
            if is_recent and unpublished.num_in_a_row >= MIN_FRUITLESS_ROUNDS:
                # Such rounds use no budget, so a worker that is alone would otherwise train forever without a word.
                yield Notice.error(
                    Code.NOT_ADVANCING,
                    f"none of your last {unpublished.num_in_a_row} updates was merged, so this node does not bring the "
                    "run any closer to its end",
                    hint=f"The last one was {unpublished.reason}. Stop the node, and check your dataset and hardware.",
                    num_in_a_row=unpublished.num_in_a_row,
                )
            make_notice = Notice.warning if is_recent else Notice.info
            yield make_notice(
                Code.UPDATE_NOT_MERGED,
                f"{format_count(unpublished.num_updates, 'update')} of yours could not be merged",
                hint=f"The last one was {unpublished.reason}. If this repeats, check your dataset and hardware.",
                reason=unpublished.reason,
            )
        yield from self._get_reader_status().notices
        yield from self._check_metrics(self._totals.metrics)
        rise = self.loss_monitor.describe_rise()
        # A guest with the run's data can neither have caused a rise by its choices, nor do anything about it.
        if rise is not None and (self._has_own_data or self._node.role != "guest"):
            yield rise

    @property
    def dataset(self) -> DatasetStatistics | None:
        """How much of its current dataset the node has seen, or None if the constructor had no `dataset`."""
        if self._dataset is None:
            return None
        totals = self._totals
        status = self._get_reader_status()
        current = status.dataset or self._dataset
        if (current.name, current.num_bytes) != (self._dataset.name, self._dataset.num_bytes):
            self._dataset = current
            self._before_dataset = replace(totals)
        before = self._before_dataset
        return self._dataset.add_progress(
            num_steps=totals.num_steps - before.num_steps,
            num_tokens=totals.num_tokens - before.num_tokens,
            num_bytes=totals.num_bytes - before.num_bytes,
            num_downloaded_bytes=status.num_downloaded_bytes,
            losses=self.loss_monitor.losses,
        )

    # --- In the loop's threads

    async def call(self, request: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine of `rounds` in the node's event loop, and return its result."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(request, self._event_loop))

    def start_round(self, evaluate: Evaluate, theta: Vector) -> None:
        """Note that training starts or continues a round. Once per round, measure the merged weights `theta`."""
        self._state = "training"
        rollback_id = self.rounds.rollback_id
        last_start = self._round_start
        is_new_round = self.rounds.num_completed != last_start.round
        # A round that is set by time may be a single step, which is not worth a measurement.
        is_timed = not isinstance(self.rounds.policy, MemberRounds)
        is_too_soon = is_timed and self._totals.num_tokens < self._next_measurement_tokens
        if rollback_id != last_start.rollback_id or (is_new_round and not is_too_soon):
            self._next_measurement_tokens = self._totals.num_tokens + (self.rounds.round_tokens or 0)
            self.loss_monitor.measure(evaluate, theta, self.rounds.records)
        self._round_start = _RoundStart(
            rollback_id=rollback_id,
            round=self.rounds.num_completed,
            num_tokens=self._totals.num_tokens,
            num_bytes=self._totals.num_bytes,
            num_other_tokens=self._count_other_tokens(),
            time_s=self._node.clock.monotonic_s(),
        )

    def _count_other_tokens(self) -> int:
        """Return the run's tokens without this worker's. A guest's arrive in an aggregate, during its next round."""
        records = self.rounds.newest_records
        return records.num_tokens - records.count_credit(self._node.id).num_tokens

    def record_step(self, report: StepReport, num_run_tokens: int) -> None:
        """Record a step, after which the run has `num_run_tokens`, including this worker's unpublished ones."""
        self._totals.add(report)
        if self._harm is not None:
            self._harm.record_step(self._totals.loss, self._check_metrics(self._totals.metrics))
        self._num_run_tokens = num_run_tokens
        self._curves.add_step(report, self.rounds.newest_records, num_run_tokens)

    def end_round(self) -> None:
        """Record the speed of training since `start_round`."""
        start = self._round_start
        totals = self._totals
        num_tokens = totals.num_tokens - start.num_tokens
        duration_s = self._node.clock.monotonic_s() - start.time_s
        if num_tokens and duration_s > 0:
            self._curves.add_speed(num_tokens / duration_s, self._num_run_tokens)
        self._throughput.record_round(
            num_tokens=num_tokens,
            num_bytes=totals.num_bytes - start.num_bytes,
            num_other_tokens=max(0, self._count_other_tokens() - start.num_other_tokens),
            duration_s=duration_s,
        )
