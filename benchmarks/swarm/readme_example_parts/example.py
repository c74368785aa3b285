"""Read the example's commands from the README, so that the benchmark cannot drift away from it."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace

from benchmarks import ROOT
from benchmarks.swarm.rehearsal_parts.guide import SHELL_BLOCK


@dataclass(frozen=True)
class Example:
    """The arguments of the organizer's two commands, each after the word `spikemesh`.

    Attributes:
        round_s: If it is set, the organizer steers the run to such rounds. `init` refuses them beside `--guests`.
    """

    init: tuple[str, ...]
    join: tuple[str, ...]
    round_s: float | None = None

    @classmethod
    def from_readme(cls) -> Example:
        blocks = SHELL_BLOCK.findall((ROOT / "README.md").read_text())
        block = next(block for block in blocks if block.startswith("spikemesh "))
        init, join = (tuple(shlex.split(line)[1:]) for line in block.replace("\\\n", " ").splitlines())
        assert init[0] == "init" and join == ("join", init[1]), "the README no longer shows `init` and `join`"
        return cls(init, join)

    @property
    def folder(self) -> str:
        return self.init[1]

    @property
    def plan(self) -> tuple[str, ...]:
        """The command that plans this run. It takes the same options as `init`."""
        return "plan", *self.init[2:], "--json"

    @property
    def assignments(self) -> list[str]:
        """The values of `--set`."""
        return [self.init[index + 1] for index, word in enumerate(self.init) if word == "--set"]

    def get_option(self, name: str) -> str:
        return self.init[self.init.index(name) + 1]

    def with_option(self, name: str, value: object) -> Example:
        """Replace the value of an option that `init` has already."""
        init = list(self.init)
        init[init.index(name) + 1] = str(value)
        return replace(self, init=tuple(init))

    def with_assignments(self, assignments: Sequence[str]) -> Example:
        options = [word for assignment in assignments for word in ("--set", assignment)]
        return replace(self, init=(*self.init, *options))

    def describe(self) -> str:
        command = shlex.join(["spikemesh", *self.init])
        return command if self.round_s is None else f"{command}, steered to rounds of {self.round_s:g} s"
