"""Tracking of pending requests, so that each ends on completion, timeout, cancellation or transport shutdown."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from spikemesh.errors import PeerUnreachable

T = TypeVar("T")


def retrieve_exception(task: asyncio.Future[Any]) -> None:
    """Mark a task's exception as retrieved, so that asyncio does not log a warning when nobody awaits the task."""
    if not task.cancelled():
        task.exception()


class InFlightRequests:
    """Runs each request as its own task, so that `close` can cancel the requests without canceling their callers."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    async def run(
        self, work: Coroutine[Any, Any, T], *, timeout_s: float | None, timeout_message: str, closed_message: str
    ) -> T:
        """Run `work` and return its result. If this call times out or is canceled, `work` is canceled too.

        Raises:
            PeerUnreachable: With `timeout_message` after `timeout_s`, or with `closed_message` if `close` is called.
        """
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(retrieve_exception)
        try:
            done, _ = await asyncio.wait({task}, timeout=timeout_s)
        finally:
            self._tasks.discard(task)
            task.cancel()
        if not done:
            raise PeerUnreachable(timeout_message)
        if task.cancelled():
            raise PeerUnreachable(closed_message)
        return task.result()

    async def close(self) -> None:
        """Cancel all pending requests and wait for them to finish."""
        tasks = [*self._tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
