"""Build and run `cpp/driver.cpp`, which calls one production kernel on fixed inputs without Python."""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from testbed.machine import require_posix, skip_unsupported

ROOT = Path(__file__).parents[2]
SOURCE = Path(__file__).parent / "cpp"
BUILD = ROOT / "build" / "kernel_driver"

Arrays = dict[str, npt.NDArray[Any]]


@dataclass(frozen=True, kw_only=True)
class Driver:
    folder: Path
    emulator: tuple[str, ...] = ()
    installed: Path | None = None
    """The package build whose object files the driver reuses, or None if it compiled its own."""

    def run(self, instruction_set: str, kernel: str) -> tuple[int, Arrays]:
        """Run a kernel and return its amount of work and its output arrays by name."""
        command = [*self.emulator, self.folder / "driver", instruction_set, kernel]
        out = subprocess.run(command, capture_output=True, check=True, timeout=600).stdout
        first, _, rest = out.partition(b"\n")
        return int(first.removeprefix(b"work ")), dict(_parse_arrays(rest))

    def count_instructions(self, instruction_set: str, kernel: str) -> int:
        """Count the instructions of one kernel call with callgrind."""
        command = ["valgrind", "--tool=callgrind", "--callgrind-out-file=/dev/null", "--toggle-collect=run_measured"]
        command += [str(self.folder / "driver"), instruction_set, kernel]
        result = subprocess.run(command, capture_output=True, timeout=600)
        match = re.search(rb"Collected : (\d+)", result.stderr)
        assert result.returncode == 0 and match, result.stderr.decode(errors="replace")
        return int(match[1])

    def list_names(self, kind: str) -> list[str]:
        """List the driver's instruction sets (`kind="set"`) or kernels (`kind="kernel"`)."""
        out = subprocess.run(
            [*self.emulator, self.folder / "driver"], capture_output=True, text=True, check=True, timeout=600
        ).stdout
        return [name for word, name in map(str.split, out.splitlines()) if word == kind]

    def compile_commands(self) -> list[tuple[Path, list[str], Path]]:
        """Return the object file, compiler command (without `-o`) and directory of each per-instruction-set source."""
        commands = []
        for entry in json.loads((self.folder / "compile_commands.json").read_text()):
            words = entry["command"].split()
            index = words.index("-o")
            if any(word.startswith("-DISA=") for word in words):
                directory = Path(entry["directory"])
                obj = (self.installed or self.folder) / (directory / words[index + 1]).relative_to(self.folder)
                commands.append((obj, words[:index] + words[index + 2 :], directory))
        return commands


def _parse_arrays(data: bytes) -> Iterator[tuple[str, npt.NDArray[Any]]]:
    while data:
        header, _, data = data.partition(b"\n")
        name, kind, count = header.decode().split()
        values = np.frombuffer(data, kind, int(count))
        yield name, values
        data = data[values.nbytes :]


def require_commands(*commands: str) -> None:
    require_posix("Unix build tools")
    missing = [name for name in commands if shutil.which(name) is None]
    if missing:
        skip_unsupported(f"lacks {', '.join(missing)}")


@functools.cache
def native_driver() -> Driver:
    require_commands("cmake", "g++")
    installed = _find_installed_build()
    return Driver(folder=_build("native", [f"-DINSTALLED={installed or ''}"]), installed=installed)


def _find_installed_build() -> Path | None:
    """Return an up-to-date build from `make develop`, if there is one. Reusing it saves minutes of compilation."""
    sources = [*ROOT.glob("src/spikemesh/kernels/cpp/**/*.*"), *ROOT.glob("runtime/spikemesh.[ch]")]
    changed = max(path.stat().st_mtime_ns for path in sources)
    for module in sorted(BUILD.parent.glob("*/_native*.so")):
        has_all_sets = "THIS_CPU_ONLY:BOOL=OFF" in (module.parent / "CMakeCache.txt").read_text()
        if has_all_sets and module.stat().st_mtime_ns > changed:
            return module.parent
    return None


@functools.cache
def aarch64_driver() -> Driver:
    require_commands("cmake", "aarch64-linux-gnu-g++", "qemu-aarch64")
    options = ["-DCMAKE_SYSTEM_NAME=Linux", "-DCMAKE_SYSTEM_PROCESSOR=aarch64"]
    options += ["-DCMAKE_C_COMPILER=aarch64-linux-gnu-gcc", "-DCMAKE_CXX_COMPILER=aarch64-linux-gnu-g++"]
    return Driver(folder=_build("aarch64", options), emulator=("qemu-aarch64",))


def _build(name: str, options: Sequence[str]) -> Path:
    """Build the driver incrementally. A lock keeps parallel test processes from building at the same time."""
    import fcntl  # Windows lacks it, and imports this module only to skip its tests.

    folder = BUILD / name
    folder.mkdir(parents=True, exist_ok=True)
    with (BUILD / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for command in (
            ["cmake", "-S", SOURCE, "-B", folder, "-DCMAKE_EXPORT_COMPILE_COMMANDS=ON", *options],
            ["cmake", "--build", folder, "--parallel", str(os.cpu_count() or 1)],
        ):
            result = subprocess.run(command, capture_output=True, text=True)
            assert result.returncode == 0, result.stdout + result.stderr
    return folder
