"""Turn the reports of a training loop into the points of its curves."""

from __future__ import annotations

import math
from collections import defaultdict, deque
from statistics import fmean

from spikemesh.diloco.outer.result import StepReport
from spikemesh.run.monitor.curves.points import SPEED, Point, name_loss
from spikemesh.swarm.crdt import RecordSet
from spikemesh.utils.units import LossUnit

POINTS_PER_BUDGET = 1000
MAX_STEPS_PER_POINT = 10_000
MAX_WAITING_POINTS = 4096


class CurvePoints:
    """Averages the steps between two points. The loop's threads add values, and another thread may take the points."""

    def __init__(self, unit: LossUnit) -> None:
        self._unit = unit
        self._points = deque[Point](maxlen=MAX_WAITING_POINTS)
        self._values = defaultdict[str, list[float]](list)
        self._num_steps = 0
        self._last_part: int | None = None

    def add_step(self, report: StepReport, records: RecordSet, num_run_tokens: int) -> None:
        """Add a step, after which the run has `num_run_tokens`, including those that are not in `records` yet."""
        values = {name if "/" in name else f"train/{name}": value for name, value in report.metrics.items()}
        if report.loss is not None:
            values[name_loss("train", self._unit)] = report.loss * self._unit.scale
        if report.learning_rate is not None:
            values["train/learning_rate"] = report.learning_rate
        if report.gradient_norm is not None:
            values["train/gradient_norm"] = report.gradient_norm
        for name, value in values.items():
            if math.isfinite(value):
                self._values[name].append(value)
        self._num_steps += 1

        budget_tokens = records.budget_tokens
        part = len(records) if budget_tokens is None else POINTS_PER_BUDGET * num_run_tokens // budget_tokens
        if part != self._last_part or self._num_steps >= MAX_STEPS_PER_POINT:
            means = {name: fmean(steps) for name, steps in self._values.items()}
            self._points.append(Point(num_run_tokens or len(records), means))
            self._values.clear()
            self._num_steps = 0
            self._last_part = part

    def add_speed(self, tokens_per_s: float, num_run_tokens: int) -> None:
        """Add the speed of a round's steps."""
        self._points.append(Point(num_run_tokens, {SPEED: tokens_per_s}))

    def add_held_out_loss(self, loss: float, records: RecordSet) -> None:
        """Add the finite loss of the merged weights of `records`."""
        values = {name_loss("held_out", self._unit): loss * self._unit.scale}
        self._points.append(Point(records.num_merged_tokens or len(records), values))

    def take(self) -> list[Point]:
        """Return the points since the last call."""
        return [self._points.popleft() for _ in range(len(self._points))]
