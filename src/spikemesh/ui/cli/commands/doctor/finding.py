"""The result of one check of `spikemesh doctor`."""

from __future__ import annotations

from typing import Literal

import msgspec

from spikemesh.ui.cli.exit_codes import get_exit_code

State = Literal["ok", "note", "error"]


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check.

    Unlike a `Notice`, with which a running node reports problems, it also covers checks that pass and has an exit code.

    Attributes:
        name: What was checked, such as "disk".
        state: The severity. Only "error" prevents the node from joining.
        message: What the check observed.
        hint: How to fix the problem, if there is one.
        code: For an error, the exit code with which `spikemesh join` would fail.
    """

    name: str
    state: State
    message: str
    hint: str = ""
    code: int = 0


def ok(name: str, message: str) -> Finding:
    return Finding(name=name, state="ok", message=message)


def note(name: str, message: str, hint: str = "") -> Finding:
    return Finding(name=name, state="note", message=message, hint=hint)


def problem(name: str, error: Exception, hint: str = "") -> Finding:
    """Build an error finding. Pass `hint` if the error's own message does not suggest a fix."""
    return Finding(name=name, state="error", message=str(error), hint=hint, code=get_exit_code(error))
