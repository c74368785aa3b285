"""Keep the rehearsal to the commands that the guides show."""

from __future__ import annotations

import re
from functools import cache
from typing import NamedTuple

from benchmarks import ROOT

GUIDES = "organize", "moderate", "volunteer", "choose-a-model"
SHELL_BLOCK = re.compile(r"^```sh\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"(spikemesh (?:admin )?[a-z]+)(?: |$)")

ALWAYS_ALLOWED = frozenset({"--yes", "--allow-private-addresses", "--wheels"})
"""The first answers a question that a terminal would ask. The second is needed because the network is emulated, and
the third because the organizer has not installed from a release."""


class Shape(NamedTuple):
    """A command line without its values."""

    command: str
    options: frozenset[str]


def find_shape(line: str) -> Shape | None:
    """Return None for a program other than `spikemesh`."""
    match = COMMAND.match(line)
    if match is None:
        return None
    options = re.findall(r"(?<= )--?[a-z][a-z-]*", line)
    return Shape(match[1], frozenset(options) - ALWAYS_ALLOWED)


@cache
def read_shapes() -> frozenset[Shape]:
    shapes = set()
    for name in GUIDES:
        for block in SHELL_BLOCK.findall((ROOT / f"docs/how-to/{name}.md").read_text()):
            lines = block.replace("\\\n", " ").splitlines()
            shapes.update(filter(None, map(find_shape, lines)))
    return frozenset(shapes)


def require_in_guide(line: str) -> None:
    """Raise `ValueError` unless a guide has this command with all these options, and it overrides no default."""
    shape = find_shape(line)
    if shape is None or "--set" in shape.options:
        raise ValueError(f"the rehearsal has left the guide or its default settings with: {line}")
    if not any(shown.command == shape.command and shown.options >= shape.options for shown in read_shapes()):
        raise ValueError(f"the rehearsal has left the guide with: {line}")
