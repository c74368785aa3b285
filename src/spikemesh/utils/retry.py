"""Repeat a download through an outage, and pause for as long as its server asks."""

from __future__ import annotations

import math
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

from spikemesh.errors import DataError, DataUnavailable
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.utils.http import CannotConnect, RateLimited, Refused
from spikemesh.utils.units import format_duration

Result = TypeVar("Result")

FIRST_DELAY_S = 0.25
MAX_DELAY_S = 30.0
"""The delay before a retry doubles with each failure, between these two."""

MIN_OUTAGE_FAILURES = 5
MIN_OUTAGE_S = 10.0
"""Fewer failures in a row, and shorter pauses, pass within seconds. They are not worth telling the user."""
MAX_INTERACTIVE_ATTEMPTS = 12
"""These take about two minutes. If a third of all attempts fail, one call in half a million gives up."""
MAX_INTERACTIVE_REFUSALS = 6
"""These take a few seconds. Somebody who has mistyped a URL should not have to wait for minutes."""
MAX_INTERACTIVE_S = 900.0


class Stopped(Exception):
    """`Retrier.stop` has ended the work."""


@dataclass
class Retrier:
    """Repeats a call that raises `DataUnavailable`, with growing delays.

    Attributes:
        max_attempts: After this many failures of one call, the error is raised. None retries for as long as it takes.
        max_refusals: The same for the failures that a wrong URL would cause.
        max_duration_s: The error is also raised if the next attempt would start later than this after the first.
        outage: The error while a call keeps failing, and None otherwise. Other threads may read it.
    """

    max_attempts: int | None = None
    max_refusals: int | None = None
    max_duration_s: float = math.inf
    outage: DataError | None = None
    _is_stopped: threading.Event = field(default_factory=threading.Event)

    @classmethod
    def for_waiting_user(cls) -> Retrier:
        """Return a retrier for a command that should fail rather than hang."""
        return cls(MAX_INTERACTIVE_ATTEMPTS, MAX_INTERACTIVE_REFUSALS, MAX_INTERACTIVE_S)

    def call(self, function: Callable[[], Result]) -> Result:
        """Return the first result of `function`. Raise `Stopped` once `stop` has been called."""
        deadline_s = time.monotonic() + self.max_duration_s
        delay_s = FIRST_DELAY_S
        num_attempts = 0
        num_refusals = 0
        try:
            while not self._is_stopped.is_set():
                try:
                    return function()
                except DataUnavailable as error:
                    num_attempts += 1
                    num_refusals += isinstance(error, CannotConnect | Refused)
                    asked_s = error.wait_s if isinstance(error, RateLimited) else 0.0
                    # The random factor keeps the workers of a run from all returning at the same moment.
                    wait_s = asked_s + delay_s * random.uniform(0.5, 1.0)
                    is_exhausted = num_attempts == self.max_attempts or num_refusals == self.max_refusals
                    if is_exhausted or time.monotonic() + wait_s > deadline_s:
                        raise
                    if num_attempts >= MIN_OUTAGE_FAILURES or asked_s >= MIN_OUTAGE_S:
                        self.outage = error
                    if asked_s >= MIN_OUTAGE_S and self.max_attempts is not None:  # Only a worker shows `outage`.
                        text = f"{error.problem}; waiting for {format_duration(wait_s)}"
                        log_notice(Notice.warning(Code.DATASET_UNREACHABLE, text, hint=error.hint))
                self._is_stopped.wait(wait_s)
                delay_s = min(2 * delay_s, MAX_DELAY_S)
        finally:
            self.outage = None
        raise Stopped

    def stop(self) -> None:
        self._is_stopped.set()

    @property
    def is_stopped(self) -> bool:
        return self._is_stopped.is_set()
