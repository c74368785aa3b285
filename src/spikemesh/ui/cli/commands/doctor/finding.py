"""The result of one check of `spikemesh doctor`."""

from __future__ import annotations

from typing import Literal

import msgspec

from spikemesh.ui.cli.exit_codes import get_exit_code
from spikemesh.ui.cli.render.text import format_error

State = Literal["ok", "note", "error"]


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check.

    Attributes:
        name: What was checked, such as "disk".
        state: The severity. Only "error" prevents the node from joining.
        message: What the check observed.
        advice: How to fix the problem, if there is one.
        code: For an error, the exit code with which `spikemesh join` would fail.
    """

    name: str
    state: State
    message: str
    advice: str = ""
    code: int = 0


def ok(name: str, message: str) -> Finding:
    return Finding(name=name, state="ok", message=message)


def note(name: str, message: str, advice: str) -> Finding:
    return Finding(name=name, state="note", message=message, advice=advice)


def problem(name: str, error: Exception, advice: str = "") -> Finding:
    """Build an error finding. Pass `advice` if the error's own message does not suggest a fix."""
    return Finding(name=name, state="error", message=format_error(error), advice=advice, code=get_exit_code(error))
