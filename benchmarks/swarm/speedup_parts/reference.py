"""Find how many tokens one tuned worker needs for a given loss.

A loss in the middle of a run says little, because the learning rate has not decayed yet. Each point of the curve is
therefore a run of its own, with its own decay, batch size and learning rate.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

from benchmarks.swarm.speedup_parts.runs import Overrides
from spikemesh.lm.train import TrainConfig

LR_FACTOR = 1.5

MAX_SEARCHED_TOKENS = 1_000_000
"""Up to this length, a search tunes the batch and the rate. Longer runs try only two or three settings."""

MAX_TUNED_TOKENS = 8_000_000
"""From this length on, a run keeps the last setting, because each candidate would take most of an hour."""


class Setting(NamedTuple):
    """The batch size, and the learning rate as the swarm's own times `LR_FACTOR ** lr_exponent`."""

    batch_size: int
    lr_exponent: int = 0

    def to_overrides(self, config: TrainConfig) -> Overrides:
        learning_rate = config.learning_rate * LR_FACTOR**self.lr_exponent
        return {"train.batch_size": self.batch_size, "train.learning_rate": round(learning_rate, 5)}

    def iter_neighbors(self) -> Iterator[Setting]:
        yield Setting(2 * self.batch_size, self.lr_exponent)
        yield Setting(self.batch_size, self.lr_exponent + 1)
        yield Setting(self.batch_size, self.lr_exponent - 1)
        if self.batch_size > 1:
            yield Setting(self.batch_size // 2, self.lr_exponent)


class Point(NamedTuple):
    """The best lone run of one length."""

    num_tokens: int
    loss: float
    setting: Setting


class LoneCurve:
    """The loss of one worker against its tokens. It doubles its length until it has reached the loss in question.

    Args:
        measure: Returns the loss of a run with that many tokens and these differences from `config`.
        config: The swarm's options.
        first_tokens: The length of the shortest run.
        first_setting: Where the tuning of that run begins.
        raises_lr: Whether a long run that tries a larger batch also gets the next higher rate.
        max_searched_tokens: Replaces `MAX_SEARCHED_TOKENS`.
        score: Is like `measure`, but gives the loss of a point once its setting is chosen, such as on a test split.

    Attributes:
        points: The lengths that were measured so far.
    """

    def __init__(
        self,
        measure: Callable[[int, Overrides], float],
        config: TrainConfig,
        first_tokens: int,
        first_setting: Setting,
        *,
        raises_lr: bool = True,
        max_searched_tokens: float = MAX_SEARCHED_TOKENS,
        score: Callable[[int, Overrides], float] | None = None,
    ) -> None:
        self._measure_run = measure
        self._score_run = score or measure
        self._config = config
        self._first_tokens = first_tokens
        self._first_setting = first_setting
        self._raises_lr = raises_lr
        self._max_searched_tokens = max_searched_tokens
        self.points: list[Point] = []

    def find_tokens(self, loss: float) -> float:
        """Return the tokens at which the curve reaches `loss`, interpolated in their logarithm."""
        while len(self.points) < 2 or self.points[-1].loss > loss:
            self._add_point()
            if len(self.points) > 1 and self.points[-1].loss >= self.points[-2].loss:
                raise ValueError(f"the lone worker's loss has stopped falling: {self.points}")
        return interpolate_tokens(self.points, loss)

    def _add_point(self) -> None:
        num_tokens = self._first_tokens * 2 ** len(self.points)
        setting = self.points[-1].setting if self.points else self._first_setting
        if num_tokens <= self._max_searched_tokens:
            # Noise can end a search early, and tuning must never do worse than the swarm's own options.
            candidates = self._search(num_tokens, setting), Setting(self._config.batch_size)
            setting = min(candidates, key=lambda setting: self._measure(num_tokens, setting))
        elif num_tokens < MAX_TUNED_TOKENS:
            setting = min(self._iter_long_settings(setting), key=lambda setting: self._measure(num_tokens, setting))
        loss = self._score_run(num_tokens, setting.to_overrides(self._config))
        self.points.append(Point(num_tokens, loss, setting))

    def _iter_long_settings(self, last: Setting) -> Iterator[Setting]:
        yield last
        lr_step = 1 if self._raises_lr else 0
        yield Setting(2 * last.batch_size, last.lr_exponent + lr_step)
        # A higher rate may have won only because of the larger batch that came with it.
        if len(self.points) > 1 and last.lr_exponent > self.points[-2].setting.lr_exponent:
            yield Setting(last.batch_size, last.lr_exponent - 1)

    def _search(self, num_tokens: int, setting: Setting) -> Setting:
        """Move to a better neighbor until there is none."""
        for neighbor in setting.iter_neighbors():
            if self._measure(num_tokens, neighbor) < self._measure(num_tokens, setting):
                return self._search(num_tokens, neighbor)
        return setting

    def _measure(self, num_tokens: int, setting: Setting) -> float:
        return self._measure_run(num_tokens, setting.to_overrides(self._config))


def interpolate_tokens(points: list[Point], loss: float) -> float:
    """Interpolate between the first point that reaches `loss` and the one before it, or extend the first segment."""
    return interpolate_between(*find_segment(points, loss), loss)


def find_segment(points: list[Point], loss: float) -> tuple[Point, Point]:
    index = next(index for index, point in enumerate(points) if index and point.loss <= loss)
    return points[index - 1], points[index]


def interpolate_between(shorter: Point, longer: Point, loss: float) -> float:
    """Return the tokens for `loss` on the line through two points, in the logarithm of the tokens."""
    share = (shorter.loss - loss) / (shorter.loss - longer.loss)
    return shorter.num_tokens * math.pow(longer.num_tokens / shorter.num_tokens, share)
