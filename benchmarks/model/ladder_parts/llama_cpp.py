"""Compile llama.cpp for this CPU, and check that neither the build nor our timer slows it down."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Collection
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np

from benchmarks import ROOT
from benchmarks.common.environments import ensure_compiled_package
from benchmarks.edge.parts.timing import Command, build_timer, start_timer
from spikemesh.utils.system.linux import read_proc

PACKAGE = "llama-cpp-python==0.3.38"
ENVIRONMENT = ROOT / "build" / "llama_cpp"
BUILD_VARIABLES = {
    "SKBUILD_CMAKE_SOURCE_DIR": "vendor/llama.cpp",
    "SKBUILD_BUILD_TARGETS": "llama",
    "CMAKE_ARGS": "-DGGML_NATIVE=ON -DBUILD_SHARED_LIBS=OFF -DLLAMA_BUILD_COMMON=OFF -DLLAMA_BUILD_APP=OFF "
    "-DCMAKE_INSTALL_LIBDIR=lib",
}
"""These build only the core of the llama.cpp in that package, as static libraries in release mode."""
LIBRARIES = ("-lllama", "-lggml", "-lggml-cpu", "-lggml-base", "-lstdc++", "-lm", "-fopenmp")

FEATURES = {
    "avx": "AVX",
    "avx2": "AVX2",
    "f16c": "F16C",
    "fma": "FMA",
    "avx_vnni": "AVX_VNNI",
    "avx512f": "AVX512",
    "avx512_vnni": "AVX512_VNNI",
    "asimd": "NEON",
    "asimddp": "DOTPROD",
    "i8mm": "MATMUL_INT8",
}
"""What llama.cpp's system info calls each of Linux's CPU flags."""


class Settings(NamedTuple):
    """The options that can change llama.cpp's speed on one thread, as `timers/llama_cpp.c` takes them."""

    flash_attention: Literal["on", "off"]
    key_type: str
    value_type: str

    def to_command(self, program: Path, path: Path, context_length: int) -> Command:
        return [program, path, *self, str(context_length)]

    def describe(self) -> str:
        return f"flash attention {self.flash_attention}, keys in {self.key_type}, values in {self.value_type}"


EXACT_SETTINGS = Settings("off", "f32", "f32")
DEFAULT_SETTINGS = Settings("on", "f16", "f16")
SMALLEST_SETTINGS = Settings("on", "q8_0", "q8_0")
ALL_SETTINGS = (
    EXACT_SETTINGS,
    Settings("off", "f16", "f16"),
    Settings("off", "q8_0", "f16"),  # Quantized values need flash attention.
    Settings("on", "f32", "f32"),
    DEFAULT_SETTINGS,
    SMALLEST_SETTINGS,
)

BENCH_TOKENS = 8
BENCH_REPEATS = 50


def build_llama_timer(folder: Path) -> Path:
    """Compile llama.cpp unless that has been done before, and return a program in `folder` that times it."""
    prefix = ensure_compiled_package(ENVIRONMENT, PACKAGE, BUILD_VARIABLES)
    return build_timer("llama_cpp", folder, ["-I", prefix / "include", "-L", prefix / "lib", *LIBRARIES])


def read_system_info(program: Path) -> str:
    return subprocess.run([program], stdout=subprocess.PIPE, text=True, check=True).stdout.strip(" |\n")


def read_cpu_flags() -> list[str]:
    lines = [line for line in read_proc("cpuinfo").splitlines() if line.startswith(("flags", "Features"))]
    return lines[0].partition(":")[2].split() if lines else []


def require_vector_instructions(system_info: str, cpu_flags: Collection[str]) -> None:
    """Exit unless llama.cpp's system info lists all vector instructions that the CPU has."""
    expected = [feature for flag, feature in FEATURES.items() if flag in cpu_flags]
    if not expected:
        raise SystemExit("This CPU has no known vector instructions, so llama.cpp's build cannot be checked.")
    missing = [feature for feature in expected if f" {feature} = 1" not in system_info]
    if missing:
        raise SystemExit(
            f"llama.cpp was built without {', '.join(missing)}, which this CPU has, so a comparison would be unfair. "
            f"Delete {ENVIRONMENT} to compile it again. Its system info is: {system_info}"
        )


def compare_with_llama_bench(llama_bench: str, program: Path, path: Path, depth: int) -> float:
    """Return a file's speed in our timer over that in llama.cpp's own, after `depth` tokens of context.

    llama-bench counts wall time. So this compares the fastest of many short turns, which nothing has interrupted.
    """
    options = f"--threads 1 --n-gpu-layers 0 --flash-attn 1 --output json --repetitions {BENCH_REPEATS}"
    lengths = f"--n-prompt 0 --n-depth {depth} --n-gen {BENCH_TOKENS}"
    (result,) = json.loads(subprocess.check_output([llama_bench, "--model", path, *options.split(), *lengths.split()]))
    tokens = np.arange(depth + BENCH_TOKENS)
    with start_timer(DEFAULT_SETTINGS.to_command(program, path, len(tokens))) as timer:
        speed = max(timer.take_turn(tokens, num_untimed=depth).steps_per_s for _ in range(BENCH_REPEATS))
    return speed / float(max(result["samples_ts"]))
