"""List the documented interface as lines of text. A later version may add lines, but must keep all earlier ones."""

from __future__ import annotations

import enum
import inspect
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import typer.main

import spikemesh
from spikemesh import errors, snn
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.swarm.transport.base import HEADER, FrameKind
from spikemesh.swarm.transport.dialing import ALPN
from spikemesh.ui.cli import build_app
from spikemesh.ui.cli.exit_codes import EXIT_CODES

REPOSITORY = Path(__file__).parents[2]
REFERENCE_ENTRY = re.compile(r"^::: (\S+)((?:\n +.*)*)", re.MULTILINE)
"""Matches the name of an object on a reference page, and its options."""


def list_interface() -> list[str]:
    """Return the lines, sorted."""
    command = typer.main.get_command(build_app())
    lines = {*_list_command("spikemesh", command), *_list_python(), *_list_header()}
    lines.update(f"exit code {row.code}: {row.error_type.__name__}" for row in EXIT_CODES)
    lines.update(f"saved option {field.encode_name}" for field in msgspec.structs.fields(NodeConfig))
    lines.update(f"frame {kind.name}: {HEADER.pack(kind, 258).hex()}" for kind in FrameKind)
    lines.add(f"ALPN {ALPN.decode()}")
    return sorted(lines)


def _list_command(name: str, command: Any) -> Iterator[str]:
    required = [parameter.opts[0] for parameter in command.params if parameter.required]
    yield f"command {name}: requires ({', '.join(required)})"
    arguments = [parameter for parameter in command.params if parameter.param_type_name == "argument"]
    for position, argument in enumerate(arguments):
        yield f"command {name}: argument {position} is {argument.name}"
    for option in command.params:
        if option not in arguments and not option.hidden:
            for flag in (*option.opts, *option.secondary_opts):
                yield f"command {name}: {flag}{'' if option.is_flag else ' VALUE'}"
    for child_name, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from _list_command(f"{name} {child_name}", child)


def _list_python() -> Iterator[str]:
    for module in (spikemesh, snn):
        for name in module.__all__:
            yield from _list_signature(f"{module.__name__}.{name}", getattr(module, name))

    for name, error in vars(errors).items():
        if inspect.isclass(error) and issubclass(error, errors.SpikemeshError):
            for parent in error.__mro__:
                if issubclass(parent, Exception):
                    yield f"python spikemesh.errors.{name}: is caught as {parent.__name__}"

    pages = [(REPOSITORY / "docs" / "reference" / name).read_text("utf-8") for name in ("api.md", "snn.md")]
    for path, options in REFERENCE_ENTRY.findall("\n".join(pages)):
        # The pages show only the last part of a path, so an object may move to another module.
        name = path.rpartition(".")[2]
        documented = pkgutil.resolve_name(path)
        if inspect.isclass(documented):
            yield from _list_members(name, documented, options)
        elif inspect.isfunction(documented):
            yield from _list_signature(name, documented)


def _list_members(name: str, cls: type, options: str) -> Iterator[str]:
    """Yield the fields, properties and methods that a reference page with these options shows."""
    if issubclass(cls, enum.Enum):
        for member in cls:
            yield f"python {name}.{member.name}: is {member.value!r}"
        return
    for field in inspect.get_annotations(cls):
        if not field.startswith("_"):
            yield f"python {name}.{field}"
    selection = re.search(r"members: (.*)", options)
    for attribute, member in vars(cls).items():
        is_selected = selection is None or attribute in re.findall(r"\w+", selection[1])
        is_code = inspect.isfunction(member) or isinstance(member, property | classmethod | staticmethod)
        if is_selected and is_code and member.__doc__ and not attribute.startswith("_"):
            yield from _list_signature(f"{name}.{attribute}", getattr(cls, attribute))


def _list_signature(name: str, value: object) -> Iterator[str]:
    yield f"python {name}"
    # Only the project's own functions count, because Python's signatures differ between its versions.
    function = vars(value).get("__init__") if inspect.isclass(value) else value
    if not inspect.isroutine(function) or value in (spikemesh.Run, spikemesh.Swarm):  # Users never construct these.
        return
    required = []
    for position, parameter in enumerate(inspect.signature(value).parameters.values()):
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        yield f"python {name}: takes {parameter.name}"
        if parameter.kind != parameter.KEYWORD_ONLY:
            yield f"python {name}: argument {position} is {parameter.name}"
        if parameter.default is parameter.empty:
            required.append(parameter.name)
        elif isinstance(parameter.default, bool | int | float | str):
            yield f"python {name}: {parameter.name} defaults to {parameter.default!r}"
    yield f"python {name}: requires ({', '.join(required)})"


def _list_header() -> Iterator[str]:
    """Yield the functions, the fields and the constants of `spikemesh.h`."""
    header = (REPOSITORY / "runtime" / "spikemesh.h").read_text("utf-8")
    code = " ".join(re.sub(r"//.*|#.*", "", header).split())
    for declaration in re.findall(r"SM_API (.*?);", code) + re.findall(r"SM_\w+ = \d+", code):
        yield f"c {declaration}"
    for fields, name in re.findall(r"typedef struct \{ (.*?); \} (\w+);", code):
        for position, field in enumerate(fields.split("; ")):
            yield f"c {name}: field {position} is {field}"
