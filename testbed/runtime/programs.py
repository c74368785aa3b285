"""Build `driver.c` with the runtime for several processors, and run it. Those of ARM run under qemu."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from testbed.hang import HANG_S

FOLDER = Path(__file__).parent
RUNTIME = FOLDER.parents[1] / "runtime"
WARNINGS = ("-Wall", "-Wextra", "-pedantic", "-Werror")


@dataclass(frozen=True)
class Target:
    """A compiler, its options, and the emulator that runs its programs, if they need one."""

    compiler: str
    options: tuple[str, ...] = ()
    emulator: tuple[str, ...] = ()


TARGETS = {
    "gcc": Target("gcc"),
    "clang": Target("clang", ("-march=native",)),
    # Linked statically, so that qemu needs no libraries.
    "aarch64": Target("aarch64-linux-gnu-gcc", ("-static",), ("qemu-aarch64",)),
    "arm32": Target("arm-linux-gnueabihf-gcc", ("-static", "-mfpu=neon-vfpv4"), ("qemu-arm",)),
}


def run(command: Sequence[str | Path], stdin: bytes = b"", timeout_s: float | None = HANG_S) -> bytes:
    """Return the output of a command. Raise `RuntimeError` with its error output if it fails."""
    process = subprocess.run(command, input=stdin, capture_output=True, timeout=timeout_s)
    if process.returncode:
        raise RuntimeError(f"{command[0]} exited with {process.returncode}: {process.stderr.decode(errors='replace')}")
    return process.stdout


def build_driver(target: Target, folder: Path) -> list[str | Path]:
    """Compile the driver into `folder`, and return the command that starts it. Any warning is an error."""
    program = folder / "driver"
    options = ["-std=c11", "-O3", "-ffp-contract=off", *WARNINGS, *target.options]
    run([target.compiler, *options, "-I", RUNTIME, FOLDER / "driver.c", RUNTIME / "spikemesh.c", "-lm", "-o", program])
    return [*target.emulator, program]
