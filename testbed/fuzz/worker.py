"""Fuzz one format with atheris: `python -m testbed.fuzz.worker FORMAT CORPUS_FOLDER [libFuzzer options]`."""

from __future__ import annotations

import importlib
import resource
import sys
from collections import deque
from contextlib import suppress
from importlib.machinery import PathFinder
from itertools import count
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING

import atheris

if TYPE_CHECKING:
    from testbed.fuzz.targets import Target

MEMORY_MB = 256
"""The memory that 10,000 consecutive inputs may allocate.

The limit is renewed because atheris leaks the result of every comparison of NumPy arrays.
"""


def load_targets() -> dict[str, Target]:
    # An editable install wraps each module's loader, which atheris then silently fails to instrument. So the standard
    # finder goes first, and leaves only the compiled module to that of the install.
    sys.meta_path.insert(0, PathFinder)
    with atheris.instrument_imports(include=["spikemesh", "testbed.reference_kernels"]):
        targets: dict[str, Target] = importlib.import_module("testbed.fuzz.targets").TARGETS
    return targets


def limit_memory() -> None:
    """Make oversized allocations fail.

    libFuzzer's `-malloc_limit_mb` needs a sanitizer, and its `-rss_limit_mb` misses memory that is never written.
    """
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + (MEMORY_MB << 20), resource.getrlimit(resource.RLIMIT_AS)[1]))


def fuzz(target: Target, corpus: Path, options: list[str]) -> None:
    """Run libFuzzer, which exits the process. The file `valid` next to `corpus` grows by a byte per valid input."""
    from testbed.fuzz.mutators import MALFORMED

    corpus.mkdir(exist_ok=True)
    seeds = target.make_seeds()
    for index, seed in enumerate(seeds):
        (corpus / f"seed{index}").write_bytes(seed)
    rng = Random(0)
    tally = corpus.with_name("valid").open("wb", buffering=0)

    recent = deque(seeds, maxlen=64)
    counter = count()

    def check(data: bytes) -> None:
        if next(counter) % 10_000 == 0:
            limit_memory()
        if target.check(data):
            tally.write(b".")
            recent.append(data)

    def mutate(data: bytes, max_bytes: int, _seed: int) -> bytes:
        if rng.random() < 0.1:  # libFuzzer keeps only inputs with new coverage, and most of those are invalid.
            data = rng.choice(rng.choice((seeds, recent)))[:max_bytes]
        if target.mutate is not None and rng.random() < 0.4:
            with suppress(*MALFORMED):
                return target.mutate(data, rng)[:max_bytes]
        mutated: bytes = atheris.Mutate(data, max_bytes)
        return mutated

    atheris.Setup([sys.argv[0], str(corpus), *options], check, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    fuzz(load_targets()[sys.argv[1]], Path(sys.argv[2]), sys.argv[3:])
