"""A short fuzzing session finds nothing in the runtime, but finds bugs that are planted in it."""

from __future__ import annotations

from pathlib import Path

import pytest

from testbed.runtime.fuzzing import COMMANDS, fuzz, measure_coverage
from testbed.runtime.programs import RUNTIME
from tests.kernels.driver import require_commands

pytestmark = pytest.mark.long

NUM_FILES = 10_000
BUGS = {
    "no bounds check": ("num_bytes <= loader->size - offset", "true", "heap-buffer-overflow"),
    "off by one": ("num_bytes <= loader->size - offset", "num_bytes <= loader->size - offset + 1", "buffer-overflow"),
    "unchecked shuffle": ("neurons->shuffle[i] < (uint32_t)size", "true", "AddressSanitizer"),
    "strip before the file": ("rows - loader->tensors >= STRIP_BYTES", "true", "heap-buffer-overflow"),
    "unchecked merges": ("is_valid && tokenizer->order[i]", "tokenizer->order[i]", "stack-"),
    "unchecked order": ("tokenizer->order[i] < (uint32_t)num_merges", "true", "AddressSanitizer"),
    "NaN to integer": ("x = x > low ? x : low;", "if (x != x) return x;\nx = x > low ? x : low;", "nan is outside"),
    "leak after an error": ("sm_close(loader.model);", "", "heap.num_blocks == 0"),
}
"""Some source text, its replacement, and a part of the expected report."""


@pytest.fixture(autouse=True)
def require_clang() -> None:
    require_commands(*COMMANDS)


def test_damaged_files_cause_no_finding(tmp_path: Path) -> None:
    outcome = fuzz(tmp_path, num_files=NUM_FILES, seed=1)
    assert outcome.finding is None, outcome.log[-4000:]
    assert 0.2 < outcome.num_opened / NUM_FILES < 0.8
    assert measure_coverage(tmp_path) > 0.98


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_found(bug: str, tmp_path: Path) -> None:
    correct, wrong, report = BUGS[bug]
    text = (RUNTIME / "spikemesh.c").read_text()
    assert text.count(correct) == 1
    source = tmp_path / "spikemesh.c"
    source.write_text(text.replace(correct, wrong))
    outcome = fuzz(tmp_path, num_files=10 * NUM_FILES, seed=1, source=source)
    assert outcome.finding is not None
    assert report in outcome.log
