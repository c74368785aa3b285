"""Word the advice of an error, for the command line or for Python.

Code that raises an error does not know how it was called, so it names no flag and no subcommand. It gives the error
remedies instead, which name options as the Python API does:

    >>> remedies = [Remedy("choose another name"), Remedy("replace it", force=True)]
    >>> describe_remedies(remedies, Interface.PYTHON)
    'Choose another name, or replace it (force=True).'
    >>> describe_remedies(remedies, Interface.COMMAND_LINE)
    'Choose another name, or replace it (--force).'
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from enum import Enum, auto


class Interface(Enum):
    """The ways to use spikemesh."""

    PYTHON = auto()
    COMMAND_LINE = auto()


class Task(Enum):
    """Something to run on the file or folder in a remedy's option `path`."""

    INSPECT = auto()
    EXPORT = auto()


TASKS = {
    Interface.PYTHON: {
        Task.INSPECT: "spikemesh.inspect({path})",
        Task.EXPORT: "spikemesh.open({path}).load_model().save_pretrained('model.safetensors')",
    },
    Interface.COMMAND_LINE: {
        Task.INSPECT: "spikemesh inspect {path}",
        Task.EXPORT: "spikemesh export {path} -o model.safetensors",
    },
}

IRREGULAR_FLAGS = {"buckets": "--bucket", "search_dirs": "--search-dir", "shard_bytes": "--shard-size"}
"""The flags that differ from the option's name in Python by more than the dashes."""


class Remedy:
    """One way to fix an error.

    Attributes:
        action: What to do, as a phrase that starts with a lowercase verb.
        task: What to run for that, if anything.
        options: The keyword arguments that do it. A value of `...` is for the user to choose, and None means that the
            option should be left out.
    """

    def __init__(self, action: str, task: Task | None = None, /, **options: object) -> None:
        self.action = action
        self.task = task
        self.options: Mapping[str, object] = options

    def __repr__(self) -> str:
        return f"<Remedy: {_describe_remedy(self, Interface.PYTHON)}>"


def describe_remedies(remedies: Sequence[Remedy], interface: Interface) -> str:
    """Return one sentence that offers the remedies, of which there must be at least one, as alternatives."""
    phrases = [_describe_remedy(remedy, interface) for remedy in remedies]
    if len(phrases) > 1:
        phrases[-1] = f"or {phrases[-1]}"
    sentence = ", ".join(phrases)
    return f"{sentence[0].upper()}{sentence[1:]}."


def get_flag(name: str) -> str:
    """Return the flag for the Python option `name`."""
    return IRREGULAR_FLAGS.get(name, "--" + name.replace("_", "-"))


def _describe_remedy(remedy: Remedy, interface: Interface) -> str:
    is_python = interface is Interface.PYTHON
    if remedy.task is not None:
        path = str(remedy.options["path"])
        quoted_path = repr(path) if is_python else shlex.quote(path)
        command = TASKS[interface][remedy.task].format(path=quoted_path)
        return f"{remedy.action} with `{command}`"
    if not remedy.options:
        return remedy.action
    if is_python:
        arguments = ", ".join(f"{name}={_format_python_value(value)}" for name, value in remedy.options.items())
    else:
        arguments = " ".join(_format_flag(name, value) for name, value in remedy.options.items())
    return f"{remedy.action} ({arguments})"


def _format_python_value(value: object) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_format_python_value, value))}]"
    return "..." if value is ... else repr(value)


def _format_flag(name: str, value: object) -> str:
    flag = get_flag(name)
    if isinstance(value, list):
        return " ".join(_format_flag(name, item) for item in value)
    if value is None:
        return f"omit {flag}"
    if value is True or value is ...:
        return flag
    return f"{flag} {shlex.quote(str(value))}"
