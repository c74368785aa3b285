"""Time programs against each other. They take turns on one core, and each times its own loop in C.

The programs are built from `benchmarks/edge/timers`.
"""

from __future__ import annotations

import os
import struct
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import numpy as np
import numpy.typing as npt

from benchmarks import ROOT
from spikemesh.lm.tokenizer import Tokens
from spikemesh.utils.system.memory import measure_rss_bytes

TIMERS = Path(__file__).parents[1] / "timers"
RUNTIME = ROOT / "runtime"
COMPILER = ("cc", "-O3", "-march=native", "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math")
"""The package builds the runtime with these options too, but for a whole class of CPUs."""

REQUEST = struct.Struct("=III")
REPLY = struct.Struct("=dQ")

Command = Sequence[str | Path]
Key = TypeVar("Key")


@dataclass(frozen=True)
class Turn:
    """The timed steps of one turn. A step of a model reads one token. llama.cpp reports no counts.

    Attributes:
        tokens: What these steps have read.
        num_operations: The synaptic operations of these steps.
        last_logits: As many logits of the last step as were asked for.
    """

    tokens: Tokens
    cpu_s: float
    num_operations: int
    last_logits: npt.NDArray[np.float32]

    @property
    def num_steps(self) -> int:
        return len(self.tokens)

    @property
    def steps_per_s(self) -> float:
        return self.num_steps / self.cpu_s


class Timer:
    """A running program, which `start_timer` creates."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def take_turn(self, tokens: Tokens, *, num_untimed: int = 0, num_logits: int = 0) -> Turn:
        """Have the program read `tokens`, and time all but the first `num_untimed` of them."""
        assert self._process.stdin is not None and self._process.stdout is not None
        request = REQUEST.pack(num_untimed, len(tokens) - num_untimed, num_logits)
        self._process.stdin.write(request + tokens.astype(np.uint16).tobytes())
        self._process.stdin.flush()
        reply_size = REPLY.size + 4 * num_logits
        reply = self._process.stdout.read(reply_size)
        if len(reply) < reply_size:
            raise RuntimeError(f"{self._process.args} has stopped. Its message is above")
        return Turn(tokens[num_untimed:], *REPLY.unpack_from(reply), np.frombuffer(reply[REPLY.size :], np.float32))

    def measure_resident_bytes(self) -> int:
        """Return the program's resident memory, including its code and its mapped files."""
        return measure_rss_bytes(self._process.pid)


@contextmanager
def start_timer(command: Command) -> Iterator[Timer]:
    """Start a program on the core that all timers share. It ends when its input is closed."""
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        os.sched_setaffinity(process.pid, {max(os.sched_getaffinity(0))})
        yield Timer(process)


@contextmanager
def start_timers(commands: Mapping[Key, Command]) -> Iterator[dict[Key, Timer]]:
    with ExitStack() as stack:
        yield {key: stack.enter_context(start_timer(command)) for key, command in commands.items()}


def build_timer(name: str, folder: Path, options: Command = ()) -> Path:
    """Compile `timers/NAME.c` into `folder`, and return the program."""
    folder.mkdir(parents=True, exist_ok=True)
    program = folder / f"time_{name}"
    subprocess.run([*COMPILER, "-o", program, TIMERS / "timer.c", TIMERS / f"{name}.c", *options], check=True)
    return program


def build_runtime_timer(folder: Path) -> Path:
    """Compile the C runtime into `folder`, and return the program."""
    return build_timer("runtime", folder, ["-I", RUNTIME, RUNTIME / "spikemesh.c", "-lm"])


def split_tokens(tokens: Tokens, *, num_pieces: int, length: int) -> list[Tokens]:
    """Return consecutive pieces from the start of `tokens`. Raise `ValueError` if there are too few."""
    if len(tokens) < num_pieces * length:
        raise ValueError(f"{num_pieces} turns need {num_pieces * length} tokens, but the text has {len(tokens)}")
    return np.split(tokens[: num_pieces * length], num_pieces)
