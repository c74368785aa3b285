"""Word the advice of an error or an event, for the command line or for Python.

Code outside `ui` does not know how it was called, so it names no flag and no subcommand. It gives its errors and events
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
from enum import Enum, auto, unique
from typing import NamedTuple, Protocol, runtime_checkable


class Interface(Enum):
    """The ways to use spikemesh."""

    PYTHON = auto()
    COMMAND_LINE = auto()


@unique
class Task(Enum):
    """Something to run, as a Python expression and as a command. The expression is None if only the command exists.

    `{path}` stands for a remedy's option `path`, or for FOLDER if it has none. Words in capitals are for the user to
    fill in.
    """

    CREATE = "spikemesh.create({path})", "spikemesh init {path}"
    CONTINUE_RUN = "spikemesh.create(NEW_FOLDER, init_from={path})", "spikemesh init NEW_FOLDER --from {path}"
    SHOW_PRESET = None, "spikemesh init --show nano"
    JOIN = "spikemesh.join(TICKET, {path})", "spikemesh join TICKET --folder {path}"
    START = "spikemesh.join({path})", "spikemesh join {path}"
    STOP = "spikemesh.open({path}).leave()", "Ctrl-C"
    RESUME = "spikemesh.open({path}).resume()", "spikemesh resume {path}"
    STATUS = None, "spikemesh status {path}"
    RESTORE_POINTS = "spikemesh.open({path}).restore_points()", "spikemesh status {path}"
    CONFIG = None, "spikemesh config {path}"
    NEW_IDENTITY = None, "spikemesh config {path} --new-identity"
    TICKET = "spikemesh.open({path}).ticket", "spikemesh ticket {path}"
    FOLLOWER_TICKET = "spikemesh.open({path}).get_ticket(invite=False)", "spikemesh ticket {path} --no-invite"
    INVITE = "spikemesh.open({path}).invite(NAME)", "spikemesh admin invite {path} NAME"
    MEMBERS = "spikemesh.open({path}).members()", "spikemesh admin members {path}"
    LOG = "spikemesh.open({path}).log()", "spikemesh admin log {path}"
    MEASURE_UPDATES = "spikemesh.open({path}).log(measure=True)", "spikemesh admin log {path} --measure"
    RETRACT = "spikemesh.open({path}).retract([UPDATE])", "spikemesh admin retract {path} UPDATE"
    ROLLBACK = "spikemesh.open({path}).rollback(TARGET)", "spikemesh admin rollback {path} TARGET"
    SYNC = "spikemesh.open({path}).sync()", "spikemesh admin sync {path}"
    ADD_SEALER = "spikemesh.open({path}).add_sealer(KEY)", "spikemesh admin sealer {path} KEY"
    REMOVE_SEALER = "spikemesh.open({path}).remove_sealer(KEY)", "spikemesh admin sealer {path} KEY --remove"
    GENERATE = "spikemesh.generate({path})", "spikemesh generate {path}"
    EVALUATE = "spikemesh.evaluate({path}, DATA)", "spikemesh eval {path} --data DATA"
    EXPORT = (
        "spikemesh.open({path}).load_model().save_pretrained('model.safetensors')",
        "spikemesh export {path} -o model.safetensors",
    )
    EXPORT_ATTACHED = None, "spikemesh export {path} -o model.safetensors"
    INSPECT = "spikemesh.inspect({path})", "spikemesh inspect {path}"
    JOIN_SHARDS = (
        "spikemesh.merge([{path}], out='model.safetensors', no_expand=True)",
        "spikemesh merge {path} --no-expand -o model.safetensors",
    )

    def __init__(self, expression: str | None, command: str) -> None:
        self.expression = expression
        self.command = command


IRREGULAR_FLAGS = {"buckets": "--bucket", "shard_bytes": "--shard-size", "sources": "--source"}
"""The flags that differ from the option's name in Python by more than the dashes."""

NODE_OPTIONS = frozenset({"eval_data", "hours", "keep_gb", "relay", "restore_gb"})
"""The options that Python callers pass to `join` and `attach` in the mapping `options`."""


@runtime_checkable
class Advised(Protocol):
    """An error or an event that may have remedies. Its `str` words them for Python."""

    def word_for(self, interface: Interface) -> str:
        """Return the whole message, with the remedies worded for `interface`."""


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


class Explanation(NamedTuple):
    """What is wrong, as a phrase without paths, and the alternatives for fixing it."""

    problem: str
    remedies: list[Remedy]


def describe_remedies(remedies: Sequence[Remedy], interface: Interface) -> str:
    """Return one sentence that offers the remedies, of which there must be at least one, as alternatives."""
    phrases = [_describe_remedy(remedy, interface) for remedy in remedies]
    if len(phrases) > 1:
        phrases[-1] = f"or {phrases[-1]}"
    sentence = ", ".join(phrases)
    return f"{sentence[0].upper()}{sentence[1:]}."


def add_advice(text: str, remedies: Sequence[Remedy], interface: Interface) -> str:
    """Return `text`, followed by a sentence with the remedies if there are any."""
    if not remedies:
        return text
    return f"{end_sentence(text)} {describe_remedies(remedies, interface)}"


def end_sentence(text: str) -> str:
    """Add a period to `text`, unless it ends a sentence already."""
    return text if text.rstrip().endswith((".", "?")) else f"{text}."


def format_task(task: Task, interface: Interface, path: object = None) -> str:
    """Return what to type to run `task` on `path`, in backticks."""
    if interface is Interface.PYTHON and task.expression is not None:
        template = task.expression
        quoted_path = repr(str(path))
    else:
        template = task.command
        quoted_path = shlex.quote(str(path))
    text = template.format(path="FOLDER" if path is None else quoted_path)
    return f"`{text}`"


def get_flag(name: str) -> str:
    """Return the flag for the Python option `name`."""
    return IRREGULAR_FLAGS.get(name, "--" + name.replace("_", "-"))


def _describe_remedy(remedy: Remedy, interface: Interface) -> str:
    if remedy.task is not None:
        return f"{remedy.action} with {format_task(remedy.task, interface, remedy.options.get('path'))}"
    if not remedy.options:
        return remedy.action
    if interface is Interface.PYTHON:
        arguments = ", ".join(_format_keyword(name, value) for name, value in remedy.options.items())
    else:
        arguments = " ".join(_format_flag(name, value) for name, value in remedy.options.items())
    return f"{remedy.action} ({arguments})"


def _format_keyword(name: str, value: object) -> str:
    text = _format_python_value(value)
    if name in NODE_OPTIONS:
        key = name.replace("_", "-")
        return f"options={{{key!r}: {text}}}"
    return f"{name}={text}"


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
    if value is False:
        return get_flag(f"no_{name}")
    if value is True or value is ...:
        return flag
    return f"{flag} {shlex.quote(str(value))}"
