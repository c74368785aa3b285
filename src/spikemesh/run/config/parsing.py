"""Parse and validate the values that users type: folders, tickets, addresses, names and times.

The `check_*` functions for option values return their argument unchanged. For invalid input, the `check_*` and
`parse_*` functions raise a `ValueError` that shows the expected format, unless their docstring names another error.
"""

from __future__ import annotations

import contextlib
import difflib
import ipaddress
import os
import re
import time
from collections.abc import Sequence
from numbers import Integral
from pathlib import Path

from spikemesh.errors import DataError, TicketError, check_is_list
from spikemesh.utils.system.paths import is_same_file
from spikemesh.utils.typed_values import MINUTES_PER_DAY, TOKENS, Hours, parse_number, parse_seconds
from spikemesh.utils.units import format_tokens

MAX_QUOTED_CHARS = 200
"""The maximum length of an invalid ticket or folder name that an error message quotes."""

MAX_REHEARSED_GUESTS = 1024
MAX_SEED = (1 << 64) - 1

MIN_DURATION_S = 60
MAX_DURATION_S = 366 * 86_400

_MISTYPED_URL = re.compile(r"[A-Za-z][A-Za-z0-9+]+(:|;?//)")  # One letter is a drive on Windows.


def find_folder(run: str | Path) -> Path | None:
    """Return `run` as a path if it is an existing folder, else None. `run` may be a ticket of any length."""
    with contextlib.suppress(OSError, ValueError):
        return Path(run) if Path(run).is_dir() else None
    return None


def suggest_run_folder(path: Path) -> str:
    """Return " (did you mean ...?)" if a run's folder is inside `path`, or has a similar name, else ""."""
    with contextlib.suppress(OSError):
        nearby = {run.name: run for parent in (Path("runs"), path.parent) for run in _list_run_folders(parent)}
        similar = [nearby[name] for name in difflib.get_close_matches(path.name, nearby, n=1)]
        if matches := _list_run_folders(path) or similar:
            return f" (did you mean {matches[0]}?)"
    return ""


def _list_run_folders(parent: Path) -> list[Path]:
    return sorted(genesis_path.parent for genesis_path in parent.glob("*/genesis.msgpack"))


def check_separate_folders(folder: Path, dataset_path: Path) -> None:
    """Raise `DataError` if the node's folder is the dataset's folder."""
    if dataset_path.is_dir() and is_same_file(folder, dataset_path):
        raise DataError(
            f"{folder} is the dataset's folder. A node's folder holds a secret key, which must not end up in the "
            f"training data. Choose another folder for the node, such as {folder / 'run'}."
        )


def check_ticket_prefix(run: str | Path) -> str | Path:
    """Raise `TicketError` unless `run` starts like a ticket. Any other text is probably a mistyped folder name."""
    start = "".join(str(run)[:MAX_QUOTED_CHARS].split()).lower()
    if not start.removeprefix("\ufeff").startswith("spikemesh"):  # `decode_ticket` ignores a byte order mark too.
        raise TicketError(
            f"there is no folder {str(run)[:MAX_QUOTED_CHARS]!r} here{suggest_run_folder(Path(run))}, and it is not a "
            "ticket either. A ticket is one long word that starts with spikemesh.",
            hint="Get the ticket of a running node with `spikemesh ticket ITS_FOLDER`.",
        )
    return run


def check_bind(text: str) -> str:
    """Check that `text` is an `ip:port` address to listen on."""
    host, _, port = text.rpartition(":")
    try:
        ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError as error:
        raise ValueError(f"expected ip:port such as 127.0.0.1:0, got {text!r}") from error
    if not port.isdecimal() or int(port) > 65_535:
        raise ValueError(f"expected a port of 0..65535 after the last colon, got {text!r}")
    return text


def check_name(text: str) -> str:
    """Check that `text` is a valid worker name."""
    from spikemesh.swarm.codec.records import MAX_LABEL_CHARS

    if len(text) > MAX_LABEL_CHARS or not text.isprintable():
        raise ValueError(f"expected a name of at most {MAX_LABEL_CHARS} printable characters, got {text!r:.80}")
    return text


def check_invite_name(text: str) -> str:
    """Check that `text` is a valid name for an invite."""
    if not check_name(text).strip():
        raise ValueError("expected a name for the invite, such as the name of the person who gets it")
    return text


def check_run_name(text: str) -> str:
    """Check that `text` is a valid run name."""
    from spikemesh.swarm.codec.records import MAX_NAME_CHARS

    if not text or len(text) > MAX_NAME_CHARS or not text.isprintable():
        raise ValueError(f"expected a name of 1 to {MAX_NAME_CHARS} printable characters, got {text!r:.80}")
    return text


def normalize_bucket_urls(locations: Sequence[str | Path]) -> tuple[str, ...]:
    """Validate bucket locations and make local paths absolute."""
    check_is_list(locations, "buckets")
    if not locations:
        return ()
    from spikemesh.swarm.transport.bucket import Bucket

    urls = tuple(map(normalize_bucket_url, locations))
    for url in urls:
        Bucket(url)  # The constructor rejects invalid URLs.
    return urls


def normalize_bucket_url(location: str | Path) -> str:
    """Return a URL unchanged and make a local path absolute. Reject a mistyped URL, which would become a folder."""
    text = os.fspath(location)
    is_empty = not text.strip() or text.endswith("://")
    # For example, s3:/name or s3//name. On Windows, C:/name is a path.
    is_mistyped = "://" not in text and _MISTYPED_URL.match(text) and not Path(text).drive
    if is_empty or is_mistyped:
        shown = "" if set("@?") & set(text) else f", got {text!r:.80}"  # It may contain credentials.
        raise ValueError(f"expected a bucket as a URL such as s3://name/folder, or as a path such as ./shared{shown}")
    return text if "://" in text else str(Path(os.path.expanduser(text)).absolute())  # noqa: PTH111  It never raises.


def check_seed(seed: int) -> None:
    """Check that `seed` is an unsigned 64-bit integer."""
    if not isinstance(seed, Integral) or not 0 <= seed <= MAX_SEED:
        raise ValueError(f"expected a seed from 0 to {MAX_SEED}, got {seed!r:.80}")


def parse_tokens(value: int | float | str) -> int:
    """Parse a run's budget, which is a number of tokens such as `2000`, `500k`, `10M`, `25B`, `1.5T` or `1e9`."""
    # `crdt` imports numpy, which `spikemesh status` does without.
    from spikemesh.swarm.crdt.records import MAX_BUDGET_TOKENS

    try:
        num_tokens = parse_number(str(value), TOKENS)
    except ValueError:
        raise ValueError(f"expected a number of tokens such as {TOKENS.examples}, got {value!r:.60}") from None
    if not 1 <= num_tokens <= MAX_BUDGET_TOKENS or num_tokens != int(num_tokens):
        raise ValueError(f"expected a whole number of tokens from 1 to {format_tokens(MAX_BUDGET_TOKENS)}, got {value}")
    return int(num_tokens)


def parse_duration(text: str) -> float:
    """Parse a duration such as `1h30m` into seconds."""
    with contextlib.suppress(ValueError):
        if MIN_DURATION_S <= (duration_s := parse_seconds(text)) <= MAX_DURATION_S:
            return duration_s
    raise ValueError(f"expected a duration such as 2h, 90m or 1h30m, from 1 minute to 366 days, got {text!r:.80}")


def find_next_start(hours: Hours, now_s: float) -> str | None:
    """Return the local time at which the next range starts, such as `22:00`, or None if `now_s` is inside a range.

    `now_s` is a Unix time.
    """
    local = time.localtime(now_s)
    minute = 60 * local.tm_hour + local.tm_min
    if any((start <= minute < end) if start < end else not end <= minute < start for start, end in hours):
        return None
    start = min((start for start, _ in hours), key=lambda start: (start - minute) % MINUTES_PER_DAY)
    return f"{start // 60:02}:{start % 60:02}"


def format_timestamp(time_s: float, now_s: float) -> str:
    """Format a Unix time as `14:02`, or as `21 Dec 14:02` if it is not on the same day as `now_s`."""
    then = time.localtime(time_s)
    now = time.localtime(now_s)
    return time.strftime("%H:%M" if then[:3] == now[:3] else "%d %b %H:%M", then)
