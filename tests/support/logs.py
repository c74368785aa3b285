"""Read the notices that `log_notice` has passed to `logging`."""

from __future__ import annotations

import pytest

from spikemesh.notices import Code, Notice


def find_logged(caplog: pytest.LogCaptureFixture, *codes: Code) -> list[Notice]:
    """Return the logged notices that have one of the `codes`, oldest first."""
    notices = [record.notice for record in caplog.records if hasattr(record, "notice")]
    return [notice for notice in notices if notice.code in codes]


def list_logged_field(caplog: pytest.LogCaptureFixture, code: Code, field: str) -> list[object]:
    """Return one field of each logged notice with `code`."""
    return [notice.fields[field] for notice in find_logged(caplog, code)]
