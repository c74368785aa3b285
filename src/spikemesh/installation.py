"""Find out how spikemesh was installed, and write the commands that change that installation.

spikemesh is not on PyPI, where anybody could take its name. A command therefore names either only its dependencies, or
the wheel, folder or git URL that it came from.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

NAME = "spikemesh"
EXTRA_MARKER = re.compile(r"""\s*(;|\band)\s*extra == ["']([\w-]+)["']\s*$""")


def iter_optional_requirements() -> Iterator[tuple[str, str]]:
    """Yield each extra with each of its requirements. There are none unless spikemesh is installed as a package."""
    from importlib import metadata  # Slow to import, and rarely needed.

    try:
        lines = metadata.requires(NAME) or []
    except metadata.PackageNotFoundError:
        return
    for line in lines:
        if marker := EXTRA_MARKER.search(line):
            yield marker[2], line[: marker.start()].replace('"', "'")


def format_extras_command(*extras: str) -> str:
    """Return the command that adds these extras, and that works in any folder."""
    requirements = " ".join(f'"{requirement}"' for requirement in dict.fromkeys(_iter_requirements(extras)))
    if _is_pipx():
        return f"pipx inject {_quote(Path(sys.prefix).name)} {requirements}"
    tool_extras = _read_tool_extras()
    if tool_extras is not None and (origin := _find_origin()):
        return _format_tool_command([*tool_extras, *extras], origin)  # An upgrade would undo `uv pip install`.
    return format_pip_command(requirements)


def format_pip_command(arguments: str) -> str:
    """Return the command that installs into this environment. Those of uv and pipx have no pip of their own."""
    if _is_pipx():
        return f"pipx runpip {_quote(Path(sys.prefix).name)} install {arguments}"
    if _read_record("INSTALLER").strip() == "uv":
        return f"uv pip install --python {_quote(sys.executable)} {arguments}"
    return f"{_quote(sys.executable)} -m pip install {arguments}"


def describe_upgrade() -> str:
    """Return the end of a sentence that says how to upgrade spikemesh."""
    if (Path(__file__).parents[2] / ".git").exists():  # An editable installation runs in its clone.
        return "run `git pull && make install` in its source folder"
    origin = _find_origin()
    is_from_git = origin.startswith("git+")
    source = origin if is_from_git else "WHEEL"
    tool_extras = _read_tool_extras()
    if tool_extras is not None:
        command = f"{_format_tool_command(tool_extras, source)} --reinstall-package {NAME}"
    else:
        command = format_pip_command(f'--upgrade "{source}"')
    return f"run `{command}`" if is_from_git else f"get the run's wheel from its organizer, and run `{command}`"


def _iter_requirements(extras: Iterable[str]) -> Iterator[str]:
    for extra, requirement in iter_optional_requirements():
        if extra in extras:
            included = re.fullmatch(rf"{NAME}\[(.*)\]", requirement)
            yield from _iter_requirements(included[1].split(",")) if included else [requirement]


def _format_tool_command(extras: Iterable[str], origin: str) -> str:
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    return f'uv tool install --python {version} "{NAME}[{",".join(dict.fromkeys(extras))}] @ {origin}"'


def _is_pipx() -> bool:
    return Path(sys.prefix, "pipx_metadata.json").is_file()


def _read_tool_extras() -> list[str] | None:
    """Return the extras of a plain `uv tool install`. None if there was none, or if repeating it would lose options."""
    import tomllib

    try:
        receipt = tomllib.loads(Path(sys.prefix, "uv-receipt.toml").read_text("utf-8"))["tool"]
        (requirement,) = receipt["requirements"]
    except (OSError, ValueError, KeyError):
        return None
    is_plain = receipt.keys() <= {"requirements", "entrypoints", "python"} and "editable" not in requirement
    return list(requirement.get("extras", ())) if is_plain and requirement.get("name") == NAME else None


def _find_origin() -> str:
    """Return the URL from which spikemesh was installed (PEP 610), or "" if that is unknown or a deleted file."""
    from urllib.parse import urlsplit
    from urllib.request import url2pathname

    record: dict[str, Any] = json.loads(_read_record("direct_url.json") or "{}")
    url: str = record.get("url", "")
    if url.startswith("file:") and not Path(url2pathname(urlsplit(url).path)).exists():
        return ""
    if vcs := record.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}" + (f"@{vcs['requested_revision']}" if "requested_revision" in vcs else "")
    return url + (f"#subdirectory={record['subdirectory']}" if "subdirectory" in record else "")


def _read_record(name: str) -> str:
    """Return a file that the installer has added to spikemesh's metadata, or ""."""
    from importlib import metadata

    try:
        return metadata.distribution(NAME).read_text(name) or ""
    except metadata.PackageNotFoundError:
        return ""


def _quote(word: str) -> str:
    """Quote a path in a way that suits sh, cmd and PowerShell. Only cmd lacks single quotes, and expands no `$`."""
    if re.fullmatch(r"[\w.:/\\~+-]+", word):
        return word
    return f"'{word}'" if re.search('[$`!"]', word) else f'"{word}"'
