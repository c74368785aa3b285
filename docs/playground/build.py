"""A MkDocs hook that adds the runtime, compiled to WebAssembly, and the shipped model to the playground."""

from __future__ import annotations

import logging
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from spikemesh.models.spiking.pretrained import SHIPPED_FILE

PAGE = Path(__file__).parent
ROOT = PAGE.parents[1]
RUNTIME = ROOT / "runtime"

COMPILER = [
    "clang",
    "--target=wasm32-wasi",
    "-O3",
    "-msimd128",
    "-mbulk-memory",
    "-ffp-contract=off",
    "-nostartfiles",
    "-Wl,--no-entry,--stack-first,--strip-all",
]
MISSING_COMPILER = (
    "The playground is unavailable, because no compiler for WebAssembly is installed. "
    "On Debian or Ubuntu, run: apt-get install clang lld wasi-libc libclang-rt-dev-wasm32"
)

log = logging.getLogger("mkdocs.hooks.playground")


def on_post_build(config: Any) -> None:
    """Complete the site's playground, or say what to install."""
    folder = Path(config["site_dir"], "playground")
    if not has_compiler():
        log.info(MISSING_COMPILER)  # A warning would fail a strict build.
        return
    compile_runtime(folder)
    shutil.copyfile(SHIPPED_FILE, folder / SHIPPED_FILE.name)


def has_compiler() -> bool:
    """Return whether a trivial program compiles and links. Any other failure is then an error in our source."""
    if shutil.which(COMPILER[0]) is None:
        return False
    with tempfile.TemporaryDirectory() as folder:
        command = [*COMPILER, "-x", "c", "-", "-o", f"{folder}/probe.wasm"]
        return subprocess.run(command, input=b"#include <stdlib.h>\n", capture_output=True).returncode == 0


def compile_runtime(folder: Path) -> None:
    """Write `spikemesh.wasm` into `folder`."""
    sources = [RUNTIME / "spikemesh.c", PAGE / "exports.c"]
    subprocess.run([*COMPILER, "-I", RUNTIME, *sources, "-o", folder / "spikemesh.wasm"], check=True)
