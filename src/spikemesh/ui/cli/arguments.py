"""Group a subcommand's help into sections, and validate its arguments before it starts.

Subcommands are registered with the class `Subcommand`, which makes the checks that apply to all arguments. They call
`refuse_options` and `usage_errors` for checks of their own.
"""

from __future__ import annotations

import contextlib
import copy
import errno
import math
import os
import re
import stat
import textwrap
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import typer
from typer.core import TyperCommand

from spikemesh.errors import TicketError
from spikemesh.notices import name_folder_in_errors
from spikemesh.run.default_folder import find_default_folder
from spikemesh.ui.cli.render.text import escape_name
from spikemesh.utils.files.hub import is_remote_dataset
from spikemesh.utils.files.hub_models import is_hub_model
from spikemesh.utils.system.terminal import expand_argument
from spikemesh.utils.typed_values import read_value

PATH_TYPES = ("path", "file", "directory")
"""Click's names for the parameter types that hold a path."""

NUMBER_TYPES = {"int": int, "integer": int, "float": float}
"""The first word of Click's names for the parameter types that hold a number."""

DATASET_METAVAR = "DATASET"
"""Marks a parameter that holds a path or a remote dataset. It is a string, because `Path` would alter a URL."""

EMPTY_PATH_ERROR = "expected a file or a folder, got an empty string. Is a shell variable unset?"
"""The error for an empty path argument, which `Path` would otherwise treat as the current directory."""

DESCRIPTOR_PATHS = ("/dev/stdin", "/dev/fd/", "/proc/self/fd/")
"""Prefixes of the paths that a shell passes for standard input and for `<(command)`.

A path argument must normally not be a pipe, because opening a pipe blocks until some process opens it for writing.
Paths with these prefixes are exempt, because the shell has already connected a writer.
"""

SPECIAL_FILE_TYPES = {
    stat.S_IFIFO: "a named pipe",
    stat.S_IFSOCK: "a socket",
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
}


class Subcommand(TyperCommand):
    """A subcommand that validates its arguments and lists each option under its `rich_help_panel` heading.

    It rejects non-finite numbers, invalid UTF-8, empty or unreadable paths, and named pipes, sockets and devices.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        for parameter in self.params:
            _accept_typed_values(parameter)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Show a required argument as `RUN` in the usage line, where Typer would print `{RUN}`."""
        return [piece.strip("{}") for piece in super().collect_usage_pieces(ctx)]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        sections: dict[str, list[tuple[str, str]]] = {}
        for param in self.get_params(ctx):
            row = param.get_help_record(ctx)
            if row is None:
                continue
            heading = getattr(param, "rich_help_panel", None) or f"{param.param_type_name.capitalize()}s"
            # Show `<int range>` as `<int>`, and omit huge bounds, such as those of a seed.
            name, text = row
            name = name.replace(" range>", ">")
            text = re.sub(r"; 0<=x<=\d{17,}|  \[0<=x<=\d{17,}\]", "", text)
            sections.setdefault(heading, []).append((name, text))
        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(rows)

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        """Shorten each option's description. Typer wraps a long one, and fish would offer each line as a candidate."""
        items = super().shell_complete(ctx, incomplete)
        for item in items:
            first_sentence, _, _ = (item.help or "").partition(". ")
            item.help = textwrap.shorten(first_sentence, 50, placeholder="...")
        return items

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:  # A shell is completing an unfinished line.
            return [*super().parse_args(ctx, args)]
        if self.name in ("join", "config"):
            self._refuse_settings_as_flags(ctx, args)
        paths = self._find_paths(ctx, args)
        expanded = [word for text in args for word in expand_argument(text, is_path=text in paths)]
        remaining: list[str] = super().parse_args(ctx, expanded)
        if "" in paths:  # After conversion, an empty path looks like ".".
            raise typer.BadParameter(EMPTY_PATH_ERROR, ctx=ctx, param=paths[""])
        for parameter in self.params:
            for value in _as_sequence(ctx.params.get(parameter.name or "")):
                is_remote = parameter.metavar == DATASET_METAVAR and is_remote_dataset(str(value))
                is_local = takes_path(parameter) and not is_remote and not is_hub_model(str(value))
                problem = find_problem(value, is_path=is_local)
                if problem:
                    raise typer.BadParameter(problem, ctx=ctx, param=parameter)
        return remaining

    def invoke(self, ctx: Any) -> Any:
        """Run the subcommand. The commands in an error's hint then name the node that it was given."""
        try:
            return super().invoke(ctx)
        except (Exception, ExceptionGroup):
            folder = _find_node_folder(ctx.params)
            with contextlib.nullcontext() if folder is None else name_folder_in_errors(folder):
                raise

    def _refuse_settings_as_flags(self, ctx: Any, args: list[str]) -> None:
        """Point to `--set` if a node's option has no flag here. Click would suggest an unrelated one."""
        from spikemesh.run.config.node_config import is_option  # It is slow to import, and `status` does without.

        flags = {flag for parameter in self.params for flag in parameter.opts}
        for word in args:
            flag, _, _ = word.partition("=")
            name = flag.removeprefix("--")
            if flag.startswith("--") and flag not in flags and is_option(name):
                ctx.fail(f"{flag} is not a flag of this command. Use --set {name}=VALUE.")

    def _find_paths(self, ctx: Any, args: list[str]) -> dict[object, Any]:
        """Return the paths among `args` as they were typed, each with its parameter."""
        raw_values, _, _ = self.make_parser(ctx).parse_args(args=[*args])  # Click consumes the list.
        paths = {}
        for parameter in filter(takes_path, self.params):
            for value in _as_sequence(raw_values.get(parameter.name or "")):
                paths[value] = parameter
        return paths


def _find_node_folder(arguments: Mapping[str, object]) -> Path | None:
    """Return the node's folder among a subcommand's arguments, or the default one if it takes one and got none."""
    given = [arguments[name] for name in ("folder", "run", "model") if arguments.get(name)]
    with contextlib.suppress(OSError, ValueError, TicketError):  # A ticket is too long for a path.
        if not given and "folder" in arguments:
            return find_default_folder()
        return next((Path(str(path)) for path in given if Path(str(path), "genesis.msgpack").exists()), None)
    return None


def _accept_typed_values(parameter: Any) -> None:
    """Have a parameter read numbers and choices as `config.toml` and presets do. Click still checks their bounds."""
    strict_type = parameter.type
    if strict_type.name == "choice":
        strict_type.case_sensitive = False
    kind = NUMBER_TYPES.get(strict_type.name.partition(" ")[0])
    if kind is None:
        return

    def convert(value: object, param: Any, ctx: Any) -> Any:
        try:
            number = read_value(parameter.opts[0], value, kind)
        except ValueError as error:
            raise typer.BadParameter(f"{error}, got {escape_name(str(value))!r:.80}", ctx=ctx, param=param) from error
        return strict_type.convert(number, param, ctx)

    parameter.type = copy.copy(strict_type)  # Click shares one object between all plain numbers.
    parameter.type.convert = convert


def takes_path(parameter: Any) -> bool:
    return parameter.type.name in PATH_TYPES or parameter.metavar == DATASET_METAVAR


def refuse_options(context: typer.Context, names: Collection[str], reason: str) -> None:
    """Raise a usage error if the user has passed one of these parameters, even with its default value.

    Args:
        context: The context of the running subcommand.
        names: The parameters' names in the subcommand's function.
        reason: The rest of a sentence that starts with the option, such as "applies only with --watch".
    """
    parameters = {parameter.name: parameter for parameter in context.command.params}
    for name in names:
        source = context.get_parameter_source(name)
        if source is None or source.name != "COMMANDLINE":
            continue
        parameter = parameters[name]
        is_option = parameter.param_type_name == "option"
        label = "/".join([*parameter.opts, *parameter.secondary_opts]) if is_option else parameter.human_readable_name
        context.fail(f"{label} {reason}.")


@contextlib.contextmanager
def usage_errors(option: str | None = None) -> Iterator[None]:
    """Report a `ValueError` as a usage error, naming `option` if one is given."""
    try:
        yield
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint=option) from error


def _as_sequence(value: object) -> Sequence[object]:
    return value if isinstance(value, list | tuple) else [value]


def find_problem(value: object, *, is_path: bool) -> str | None:
    """Return why an argument value is unusable, or None if it is fine. A path does not have to exist."""
    if isinstance(value, float) and not math.isfinite(value):
        return f"expected a finite number, got {value}"
    if is_path and isinstance(value, str | Path):
        return _find_path_problem(Path(value))
    # Python represents the undecodable bytes of an argument as lone surrogates.
    if isinstance(value, str) and any("\ud800" <= char <= "\udfff" for char in value):
        return f"expected UTF-8 text, got {escape_name(value)!r}"
    return None


def _find_path_problem(path: Path) -> str | None:
    try:
        file_type = stat.S_IFMT(path.stat().st_mode)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENOTDIR):
            return None  # Only the subcommand knows whether the path must exist.
        return f"cannot access {escape_name(path)}: {error.strerror}"
    if file_type in SPECIAL_FILE_TYPES and not str(path).startswith(DESCRIPTOR_PATHS):
        return f"expected a file or a folder, but {escape_name(path)} is {SPECIAL_FILE_TYPES[file_type]}"
    if not os.access(path, os.R_OK):
        return f"no permission to read {escape_name(path)}. Change its permissions or choose another path."
    return None
