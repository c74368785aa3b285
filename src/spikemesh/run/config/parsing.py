"""Where nodes and buckets can be, as people write it. `ValueError` says what was expected."""

from __future__ import annotations

import contextlib
import difflib
import ipaddress
import shlex
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from spikemesh.errors import DataError, TicketError, check_is_list

MAX_NAMED_CHARS = 200
"""Of what somebody gave in place of a ticket or a folder."""

MAX_RELAY_CHARS = 200
"""What iroh makes of it must fit into the 256 of a ticket."""


def as_folder(run: str | Path) -> Path | None:
    """The folder that `run` names; None for anything else. A ticket may be longer than the name of a file."""
    with contextlib.suppress(OSError, ValueError):
        return Path(run) if Path(run).is_dir() else None
    return None


def near(path: Path) -> str:
    """For whoever mistyped `path`: the folder of a run beside it with a name like its own, as a question."""
    with contextlib.suppress(OSError):
        runs = [found.parent.name for found in path.parent.glob("*/genesis.msgpack")]
        if guess := difflib.get_close_matches(path.name, runs, n=1):
            return f" (did you mean {path.parent / guess[0]}?)"
    return ""


def typed(path: Path | str) -> str:
    """A folder as it stands behind a command that somebody may copy: quoted where a shell needs it."""
    return shlex.quote(str(path))


def check_apart(folder: Path, text: Path) -> None:
    """`DataError` if a node is to live in the very folder of its text."""
    if text.is_dir() and folder.resolve() == text.resolve():
        raise DataError(
            f"{folder} is the folder of the text itself, and nobody trains on a folder that holds a node's key. Choose "
            f"another one for the node, such as {folder / 'run'}."
        )


def check_is_ticket(run: str | Path) -> str | Path:
    """`run` itself if it is meant as a ticket: `TicketError` for what can only be a folder that is not there."""
    if not "".join(str(run)[:MAX_NAMED_CHARS].split()).lower().startswith("spikemesh"):
        raise TicketError(
            f"there is no folder {str(run)[:MAX_NAMED_CHARS]!r} here{near(Path(run))}, and this is no ticket: that "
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
        plain = parts.hostname and parts.port != 0 and "@" not in parts.netloc and parts.path in ("", "/")
    except ValueError:
        plain = False
    if not plain or parts.scheme not in ("http", "https") or len(text) > MAX_RELAY_CHARS or set("?# ") & set(text):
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


def bucket_urls(given: Sequence[str | Path]) -> tuple[str, ...]:
    """The buckets as they are kept: paths made absolute."""
    check_is_list(given, "buckets")
    if not given:
        return ()
    from spikemesh.transport.bucket import Bucket

    urls = tuple(str(url) if "://" in str(url) else str(Path(url).absolute()) for url in given)
    for url in urls:
        Bucket(url)
    return urls


def parse_share(text: str) -> tuple[int, int]:
    """ "2/4" -> (1, 4): index from 0, and how many there are."""
    first, _, last = text.partition("/")
    if first.isdecimal() and last.isdecimal() and 1 <= int(first) <= int(last):
        return int(first) - 1, int(last)
    raise ValueError(f"a share of the text is written as 2/4 for the second quarter, got {text!r}")
