"""Count a node's traffic in each calendar month, and tell when it has reached its limit.

That is the option `monthly-gb`. Without it, a volunteer's node has the limit that it has announced (see `consent`).

The count has both directions of the node's connections to peers and buckets, and the datasets that its process
downloads. At the limit, `join.run_node` closes the node, and calls `rest`.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import time
from collections.abc import Callable, Coroutine, Iterator

import msgspec

from spikemesh.errors import StoreError, TrafficLimitReached
from spikemesh.notices import Code, Notice
from spikemesh.run.backups import read_with_backup, write_with_backup
from spikemesh.run.config.limits import LiveConfig
from spikemesh.run.config.link import advise_higher_limit
from spikemesh.run.folder import TRAFFIC, RunFolder
from spikemesh.swarm.clock import run_in_thread
from spikemesh.swarm.events import EventBus, describe_damaged_file
from spikemesh.utils.files.downloads import DATASET_DOWNLOADS
from spikemesh.utils.units import format_bytes, quote_path

POLL_S = 1.0

SAVE_PERIOD_S = 60.0
MAX_UNSAVED_BYTES = 100_000_000
"""The count is saved after this time or this much traffic, whichever comes first. A killed node forgets the rest."""


class Counts(msgspec.Struct):
    """The saved traffic. Earlier months are kept, because a wrong clock may leave a month and return to it.

    Attributes:
        month: The month in which the node has last counted, such as "2027-01".
        announced_bytes: The monthly limit that the node has told its user, or 0 if it has none.
    """

    month: str = ""
    bytes_by_month: dict[str, int] = {}
    announced_bytes: int = 0

    @property
    def num_bytes(self) -> int:
        return self.bytes_by_month.get(self.month, 0)

    def add(self, num_bytes: int, month: str) -> None:
        earlier_bytes = self.bytes_by_month.get(month, 0)
        if month < self.month:  # A clock that is set back must not grant the limit a second time.
            earlier_bytes = max(earlier_bytes, self.num_bytes)
        self.month = month
        self.bytes_by_month[month] = earlier_bytes + num_bytes


def get_today() -> datetime.date:
    """Return the local date, because that is how providers bill."""
    return datetime.date.fromtimestamp(time.time())


class TrafficMeter:
    """The count and the limit of the node in `folder`. It outlasts the node's restarts within a process.

    Attributes:
        config: The options that have the limit. Without them, the traffic is only counted.
    """

    def __init__(self, folder: RunFolder, config: LiveConfig | None = None) -> None:
        self.config = config
        self._folder = folder
        self._counts = Counts()
        self._count_node_bytes: Callable[[], int] = lambda: 0
        self._node_bytes = 0
        self._dataset_bytes = DATASET_DOWNLOADS.num_bytes

    @property
    def month_bytes(self) -> int:
        return self._counts.num_bytes

    @property
    def limit_bytes(self) -> int:
        """The limit, or 0 for none."""
        if self.config is None:
            return 0
        monthly_gb = self.config.read().monthly_gb
        return self._counts.announced_bytes if monthly_gb is None else round(monthly_gb * 1e9)

    def announce(self, limit_bytes: int) -> bool:
        """Set the limit that applies without the option `monthly-gb`. Return whether the node's limit has changed."""
        old_bytes = self.limit_bytes
        self._counts.announced_bytes = limit_bytes
        return self.limit_bytes != old_bytes

    @property
    def is_at_limit(self) -> bool:
        return 0 < self.limit_bytes <= self.month_bytes

    @contextlib.contextmanager
    def open(self, events: EventBus) -> Iterator[None]:
        """Load the count, and save it after the block. Hold the folder's lock."""
        if not self.load():
            effect = "The count of this month's traffic starts again at zero"
            events.emit(describe_damaged_file(self._folder.path / TRAFFIC, effect))
        try:
            yield
        finally:
            self.update()
            self._save()
            self.watch(lambda: 0)  # The function would keep the closed node in memory.

    def load(self) -> bool:
        """Read the saved count. Return False if both of its copies are damaged."""
        try:
            self._counts = msgspec.json.decode(read_with_backup(self._folder.path / TRAFFIC) or b"{}", type=Counts)
        except (StoreError, msgspec.DecodeError, UnicodeDecodeError):
            return False
        finally:
            self.update()
        return True

    def watch(self, count_node_bytes: Callable[[], int]) -> None:
        """Count the traffic of a newly opened node, whose total this function returns."""
        self._count_node_bytes = count_node_bytes
        self._node_bytes = 0

    def update(self) -> None:
        """Add the traffic since the last call, and look for a new month."""
        node_bytes = self._count_node_bytes()
        dataset_bytes = DATASET_DOWNLOADS.num_bytes
        new_bytes = (node_bytes - self._node_bytes) + (dataset_bytes - self._dataset_bytes)
        self._node_bytes = node_bytes
        self._dataset_bytes = dataset_bytes
        self._counts.add(new_bytes, f"{get_today():%Y-%m}")

    def _save(self) -> None:
        if self._folder.has_genesis:  # Do not bring a deleted folder back.
            with contextlib.suppress(StoreError):  # The count in memory still holds, and the node reports a full disk.
                write_with_backup(self._folder.path / TRAFFIC, msgspec.json.encode(self._counts))

    def check(self) -> None:
        """Raise `TrafficLimitReached` if the node must stop."""
        if self.is_at_limit:
            raise TrafficLimitReached(f"{self._describe_use()}.", hint=self._advise())

    async def run(self) -> None:
        """Keep the count current and saved, until this is canceled or raises `TrafficLimitReached`."""
        loop = asyncio.get_running_loop()
        while True:
            end_s = loop.time() + SAVE_PERIOD_S
            saved_bytes = self.month_bytes
            while loop.time() < end_s and self.month_bytes - saved_bytes < MAX_UNSAVED_BYTES:
                await asyncio.sleep(POLL_S)
                self.update()
                self.check()
            await run_in_thread(self._save)

    async def run_during(self, download: Coroutine[None, None, None]) -> None:
        """Await `download`. At the limit, cancel it and raise `TrafficLimitReached`."""
        tasks = [asyncio.ensure_future(download), asyncio.ensure_future(self.run())]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        for task in done:
            task.result()

    def describe_rest(self) -> Notice:
        """Return the notice of a node that is at its limit."""
        next_month = (get_today().replace(day=1) + datetime.timedelta(days=31)).replace(day=1)
        until = f"1 {next_month:%B %Y}"
        return Notice.warning(
            Code.RESTING,
            f"{self._describe_use()}, so it rests offline until {until}",
            hint=f"It then continues by itself. {self._advise()}",
            until=until,
        )

    def _describe_use(self) -> str:
        return f"this node has reached its limit of {format_bytes(self.limit_bytes)} of traffic a month"

    def _advise(self) -> str:
        return advise_higher_limit(self.limit_bytes, quote_path(self._folder.path))


def find_rest(folder: RunFolder) -> Notice | None:
    """Return why a running node rests, if it does. This also works for one that has no statistics yet."""
    with contextlib.suppress(StoreError):
        meter = TrafficMeter(folder, LiveConfig(folder.path, folder.read_config()))
        meter.load()
        if meter.is_at_limit:
            return meter.describe_rest()
    return None
