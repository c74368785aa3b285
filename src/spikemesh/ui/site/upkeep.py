"""Keep a running node's site alive: rewrite it, publish it, and ask the model for its samples.

One thread rewrites and publishes in turn, so that it never changes the site during its own upload. Another one samples,
which can take minutes with a large model. Both read the options anew each time, and no failure stops the node.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial

from spikemesh.errors import SpikemeshError, StoreBusy
from spikemesh.models.answering import Answers, answer_prompts
from spikemesh.notices import Code, Notice
from spikemesh.run.config.site_config import read_site_config
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.event_log import log_event
from spikemesh.run.monitor.site_problems import write_site_problems
from spikemesh.swarm.events import Listener
from spikemesh.ui.dashboard import public_samples
from spikemesh.ui.site.folder import refresh_site
from spikemesh.ui.site.publish import publish_site, read_publishing

MIN_PERIOD_S = 2.0
MAX_PERIOD_S = 60.0
PERIOD_PER_UPTIME = 0.1
"""The page is written often at first, while the organizer looks at it and the node is still learning its address."""

MINUTE_S = 60.0
LAST_TIMEOUT_S = 15.0
"""How long a stopping node waits for its last upload, which tells readers that the run is offline or has finished."""

SAMPLE_PERIOD_S = 60.0
SAMPLE_TIME_RATIO = 20
"""Sampling takes at most one part in this many of the time, because the aggregator needs the processor."""
SAMPLE_BYTES = 200
SAMPLE_SEED = 0
"""With the same seed, two answers differ only because the model has changed."""


@contextlib.contextmanager
def keep_site_current(folder: RunFolder, show: Listener) -> Iterator[Listener]:
    """Yield a listener for the node's events, which looks after the site from each start of the node to its stop.

    Notices are logged, and passed to `show`.
    """
    upkeep: _Upkeep | None = None

    def listen(event: Notice) -> None:
        nonlocal upkeep
        # Until the node has started, the folder may belong to another process, which writes the site itself.
        if event.code == Code.NODE_STARTED and upkeep is None:
            upkeep = _Upkeep(folder, show)
        elif event.code == Code.NODE_STOPPED:  # After a signal, the process exits without leaving the block.
            stop()

    def stop() -> None:
        nonlocal upkeep
        if upkeep is not None:
            upkeep.stop()
            upkeep = None

    try:
        yield listen
    finally:
        stop()


class _Upkeep:
    """The two threads, which start at once."""

    def __init__(self, folder: RunFolder, show: Listener) -> None:
        self._folder = folder
        self._show = show
        self._stopping = threading.Event()
        self._failing: dict[str, Notice] = {}  # By action.
        self._failing_lock = threading.Lock()
        write_site_problems(folder.path, ())
        self._last_upload_s: float | None = None
        self._is_published = False
        self._answers: Answers | None = None
        self._threads = [
            threading.Thread(target=self._keep_publishing, name="spikemesh site", daemon=True),
            threading.Thread(target=self._keep_sampling, name="spikemesh samples", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        """Interrupt what is under way, and then write and publish the site once more."""
        self._stopping.set()
        if (answers := self._answers) is not None:
            answers.close()
        for thread in self._threads:
            thread.join()
        self._stopping.clear()  # From here on, a failure is not due to the interruption.
        if self._try("write the site", partial(refresh_site, self._folder, is_running=False)):
            self._try("publish the site", self._publish_last)

    def _keep_publishing(self) -> None:
        start_s = time.monotonic()
        period_s = MIN_PERIOD_S
        while not self._stopping.wait(period_s):
            # A site that cannot be written may lack its installer, which an upload would delete from the host.
            if self._try("write the site", partial(refresh_site, self._folder, is_running=True)):
                self._publish_if_due()
            period_s = min(MAX_PERIOD_S, MIN_PERIOD_S + PERIOD_PER_UPTIME * (time.monotonic() - start_s))

    def _publish_if_due(self) -> None:
        publishing = read_publishing(self._folder)
        if publishing is None:
            self._set_problem("publish the site", None)
            return
        now_s = time.monotonic()
        if self._last_upload_s is not None and now_s - self._last_upload_s < MINUTE_S * publishing.period_minutes:
            return
        self._last_upload_s = now_s  # A failed attempt counts too, because the host may be refusing too many.
        has_succeeded = self._try(
            "publish the site", partial(publish_site, self._folder, publishing, cancel=self._stopping)
        )
        if has_succeeded and not self._is_published:
            text = f"published the site, and will do so every {publishing.period_minutes} min"
            self._report(Notice.info(Code.SITE_PUBLISHED, text))
        self._is_published = has_succeeded

    def _publish_last(self) -> None:
        if (publishing := read_publishing(self._folder)) is not None:
            publish_site(self._folder, publishing, timeout_s=LAST_TIMEOUT_S)

    def _keep_sampling(self) -> None:
        rest_end_s = 0.0
        while not self._stopping.wait(SAMPLE_PERIOD_S):
            self._try("update the site's samples", self._drop_old_answers)
            start_s = time.monotonic()
            if start_s >= rest_end_s:
                self._try("generate the site's samples", self._sample_if_due)
                rest_end_s = start_s + SAMPLE_TIME_RATIO * (time.monotonic() - start_s)

    def _drop_old_answers(self) -> None:
        """The page hides the answers from before a rollback, but would show them again once the tokens are back."""
        site = read_site_config(self._folder.path)
        by_prompt = public_samples.read_answers(self._folder)
        if site is not None and by_prompt:
            kept = public_samples.select_answers(by_prompt, site.prompts, read_records(self._folder.path).num_tokens)
            if kept != by_prompt:
                public_samples.write_answers(self._folder, kept)

    def _sample_if_due(self) -> None:
        site = read_site_config(self._folder.path)
        if site is None:
            return
        records = read_records(self._folder.path)
        by_prompt = public_samples.read_answers(self._folder)
        prompts = [
            prompt
            for prompt in public_samples.list_prompts(self._folder, site, records.roster)
            if public_samples.is_answer_due(by_prompt.get(prompt, ()), records.num_tokens, records.budget_tokens or 0)
        ]
        if prompts:
            for prompt, answer in zip(prompts, self._generate(prompts), strict=True):
                by_prompt[prompt] = public_samples.add_answer(by_prompt.get(prompt, ()), answer)
            public_samples.write_answers(self._folder, by_prompt)

    def _generate(self, prompts: list[str]) -> list[public_samples.Answer]:
        with answer_prompts(self._folder.path, prompts, num_bytes=SAMPLE_BYTES, seed=SAMPLE_SEED) as answers:
            self._answers = answers
            if self._stopping.is_set():  # `stop` has come too early to close these answers.
                answers.close()
            pieces = list(answers)
        texts = [""] * len(prompts)
        for piece in pieces:
            texts[piece.index] += piece.text
        return [public_samples.Answer(pieces[0].num_tokens, text) for text in texts]

    def _try(self, action: str, do: Callable[[], object]) -> bool:
        """Return whether `do` has succeeded. Of several failures in a row, only the first is a notice."""
        try:
            do()
        except StoreBusy:  # The organizer is doing the same by hand.
            return False
        except (SpikemeshError, OSError) as error:
            if action not in self._failing and not self._stopping.is_set():
                hint = f"The error was: {error}"  # It may have a path, which a notice's text must not.
                self._set_problem(
                    action, Notice.warning(Code.SITE_FAILED, f"could not {action}", hint=hint, action=action)
                )
                self._report(Notice.failure(Code.SITE_FAILED, action, error))
            return False
        self._set_problem(action, None)
        return True

    def _set_problem(self, action: str, problem: Notice | None) -> None:
        """Let `status` and the dashboard show a failure for as long as it lasts."""
        with self._failing_lock:
            if problem is None:
                self._failing.pop(action, None)
            else:
                self._failing[action] = problem
            write_site_problems(self._folder.path, self._failing.values())

    def _report(self, notice: Notice) -> None:
        log_event(self._folder.path, notice)
        self._show(notice)
