"""What currently fails in the upkeep of a run's site. That runs outside the node, and tells it through a file."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from spikemesh.errors import StoreError
from spikemesh.notices import Notice
from spikemesh.run.monitor.members import read_json
from spikemesh.utils.files import write_file_atomic

FILE_NAME = "site-problems.json"


def read_site_problems(folder: Path) -> tuple[Notice, ...]:
    return tuple(read_json(folder / FILE_NAME, list[Notice]) or ())


def write_site_problems(folder: Path, problems: Iterable[Notice]) -> None:
    """Replace the problems, if they differ. A full disk may be one of them, so it is no error."""
    problems = tuple(problems)
    if problems != read_site_problems(folder):
        with suppress(StoreError, OSError):
            write_file_atomic(folder / FILE_NAME, msgspec.json.encode(problems))
