"""Where nodes and buckets can be, as people write it. `ValueError` says what was expected."""

from __future__ import annotations

import contextlib
import difflib
import ipaddress
import re
import shlex
import time
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from spikemesh.errors import DataError, TicketError, check_is_list

MAX_QUOTED_CHARS = 200
"""Of what somebody gave in place of a ticket or a folder."""

MAX_RELAY_CHARS = 200
"""What iroh makes of it must fit into the 256 of a ticket."""

SECONDS_PER_UNIT = {"d": 86_400, "h": 3600, "m": 60}
MAX_DURATION_S = 366 * 86_400
MINUTES_PER_DAY = 24 * 60

_DURATION_PART = re.compile(r"([0-9]{1,9})([dhm])")
_HOUR_RANGE = re.compile(r"([0-9]{1,2})(?::([0-5][0-9]))?-([0-9]{1,2})(?::([0-5][0-9]))?")

Hours = Sequence[tuple[int, int]]
"""Parts of the day, from a minute since midnight to another. One that ends before it begins goes past midnight."""


def find_folder(run: str | Path) -> Path | None:
    """The folder that `run` names; None for anything else. A ticket may be longer than the name of a file."""
    with contextlib.suppress(OSError, ValueError):
        return Path(run) if Path(run).is_dir() else None
    return None


def suggest_run_folder(path: Path) -> str:
    """For whoever mistyped `path`: the folder of a run beside it with a name like its own, as a question."""
    with contextlib.suppress(OSError):
        runs = [genesis_path.parent.name for genesis_path in path.parent.glob("*/genesis.msgpack")]
        if matches := difflib.get_close_matches(path.name, runs, n=1):
            return f" (did you mean {path.parent / matches[0]}?)"
    return ""


def quote_path(path: Path | str) -> str:
    """A folder as it stands behind a command that somebody may copy: quoted where a shell needs it."""
    return shlex.quote(str(path))


def check_separate_folders(folder: Path, dataset_path: Path) -> None:
    """`DataError` if a node is to live in the very folder of its text."""
    if dataset_path.is_dir() and folder.resolve() == dataset_path.resolve():
        raise DataError(
            f"{folder} is the folder of the text itself, and nobody trains on a folder that holds a node's key. Choose "
            f"another one for the node, such as {folder / 'run'}."
        )


def check_ticket_prefix(run: str | Path) -> str | Path:
    """`run` itself if it is meant as a ticket: `TicketError` for what can only be a folder that is not there."""
    if not "".join(str(run)[:MAX_QUOTED_CHARS].split()).lower().startswith("spikemesh"):
        raise TicketError(
            f"there is no folder {str(run)[:MAX_QUOTED_CHARS]!r} here{suggest_run_folder(Path(run))}, and this is no ticket: that "
            "is one long word that starts with spikemesh. Where a node runs, `spikemesh ticket FOLDER` prints it."
        )
    return run


def check_bind(text: str) -> str:
    """`text` itself if it is an address to listen on, ip:port."""
    host, _, port = text.rpartition(":")
    try:
        ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError as error:
        raise ValueError(f"expected ip:port such as 127.0.0.1:0, got {text!r}") from error
    if not port.isdecimal() or int(port) > 65_535:
        raise ValueError(f"expected a port of 0..65535 after the last colon, got {text!r}")
    return text


def check_relay(text: str | None) -> str | None:
    """`text` itself if it is where a relay can be, http(s)://host or with a port; None stays None.

    Nothing else may be in it: it goes into tickets, so it must not hold a key.
    """
    if text is None:
        return None
    try:
        parts = urlsplit(text)
        is_bare_url = parts.hostname and parts.port != 0 and "@" not in parts.netloc and parts.path in ("", "/")
    except ValueError:
        is_bare_url = False
    if (
        not is_bare_url
        or parts.scheme not in ("http", "https")
        or len(text) > MAX_RELAY_CHARS
        or set("?# ") & set(text)
    ):
        raise ValueError(
            f"expected a relay as http(s)://host or http(s)://host:port, with nothing behind it, got {text!r}"
        )
    return text


def check_name(text: str) -> str:
    """`text` itself if it can be what a volunteer is called."""
    from spikemesh.codec import MAX_LABEL_CHARS  # loads NumPy, which `status` does without

    if len(text) > MAX_LABEL_CHARS or not text.isprintable():
        raise ValueError(f"expected a name of at most {MAX_LABEL_CHARS} printable characters, got {text!r:.80}")
    return text


def check_run_name(text: str) -> str:
    """`text` itself if it can be what people call a run."""
    from spikemesh.codec import MAX_NAME_CHARS

    if not text or len(text) > MAX_NAME_CHARS or not text.isprintable():
        raise ValueError(f"expected a name of 1 to {MAX_NAME_CHARS} printable characters, got {text!r:.80}")
    return text


def normalize_bucket_urls(locations: Sequence[str | Path]) -> tuple[str, ...]:
    """The buckets as they are kept: paths made absolute."""
    check_is_list(locations, "buckets")
    if not locations:
        return ()
    from spikemesh.transport.bucket import Bucket

    urls = tuple(str(url) if "://" in str(url) else str(Path(url).absolute()) for url in locations)
    for url in urls:
        Bucket(url)
    return urls


def parse_data_shard(text: str) -> tuple[int, int]:
    """Parse `I/N` into (shard index, number of shards). The index counts from 0, like a torch rank."""
    index, _, count = text.partition("/")
    if index.isdecimal() and count.isdecimal() and int(index) < int(count):
        return int(index), int(count)
    raise ValueError(f"expected a data shard I/N with 0 <= I < N, such as 0/4 for the first quarter, got {text!r}")


def parse_duration(text: str) -> float:
    """ "1h30m" -> 5400.0 seconds."""
    parts = _DURATION_PART.findall(text)
    duration_s = sum(int(number) * SECONDS_PER_UNIT[unit] for number, unit in parts)
    if "".join(map("".join, parts)) != text or not 0 < duration_s <= MAX_DURATION_S:
        raise ValueError(f"expected a time such as 2h, 90m or 1h30m, of at most a year (366d), got {text!r:.80}")
    return float(duration_s)


def parse_hours(text: str) -> Hours:
    """ "22-7,12:30-13" -> ((1320, 420), (750, 780))."""
    hours = []
    for part in text.split(","):
        match = _HOUR_RANGE.fullmatch(part)
        start, end = (60 * int(match[i]) + int(match[i + 1] or 0) for i in (1, 3)) if match else (0, 0)
        if start == end or start >= MINUTES_PER_DAY or end > MINUTES_PER_DAY:
            raise ValueError(
                "expected hours of the day such as 22-7 or 12:30-13, several with a comma between them, each ending at "
                f"another time than it begins; got {text!r:.80}"
            )
        hours.append((start, end))
    return tuple(hours)


def find_next_start(hours: Hours, now_s: float) -> str | None:
    """When the next of these hours begins, such as 22:00; None while it is one of them. In this machine's local time,
    looked at anew each time: a clock that was set and a laptop that slept change nothing.
    """
    local = time.localtime(now_s)
    minute = 60 * local.tm_hour + local.tm_min
    if any((start <= minute < end) if start < end else not end <= minute < start for start, end in hours):
        return None
    start = min((start for start, _ in hours), key=lambda start: (start - minute) % MINUTES_PER_DAY)
    return f"{start // 60:02}:{start % 60:02}"


def format_timestamp(time_s: float, now_s: float) -> str:
    """14:02, or 21 Dec 14:02 if that is another day."""
    then, now = time.localtime(time_s), time.localtime(now_s)
    return time.strftime("%H:%M" if then[:3] == now[:3] else "%d %b %H:%M", then)
