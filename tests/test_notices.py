"""Notices are safe to print, and the list of their codes matches the source."""

from __future__ import annotations

import doctest
import pickle
import re
from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from spikemesh import notices
from spikemesh.errors import CheckpointError
from spikemesh.notices import Code, Notice


def test_source_creates_a_notice_with_each_code() -> None:
    """A code that nothing creates would let a test of its absence pass for nothing."""
    source = "".join(path.read_text() for path in Path(notices.__file__).parent.rglob("*.py"))
    created = re.findall(r"(?:otice(?:\.\w+)?\(\s*|code = )Code\.(\w+)", source)
    assert set(created) == set(Code.__members__)


@given(st.text(st.characters(codec=None)))
def test_quoted_text_can_neither_control_a_terminal_nor_start_a_line(name: str) -> None:
    hostile = f"\x1b[2J\n{name}"
    for create in (Notice.debug, Notice.info, Notice.warning, Notice.error):
        assert str(create(Code.PEER_CONNECTED, hostile, hint=hostile)).isprintable()
    assert str(Notice.failure(Code.SYNC_FAILED, "sync", hostile)).isprintable()
    lines = Notice.info(Code.NODE_STARTED, [hostile, hostile]).text.split("\n")
    assert len(lines) == 2 and all(line.isprintable() for line in lines)


def test_error_keeps_its_hint_across_processes() -> None:
    error = CheckpointError("it exists", hint="Replace it (--force).")
    copy = pickle.loads(pickle.dumps(error))  # noqa: S301 - our own bytes
    assert (str(copy), copy.problem, copy.hint) == ("it exists. Replace it (--force).", error.problem, error.hint)


def test_example_in_the_docstring() -> None:
    failed, attempted = doctest.testmod(notices)
    assert attempted and not failed
