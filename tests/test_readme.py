"""The README is short, and its examples, links and numbers are correct."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest

import spikemesh
from spikemesh.swarm.sync.gossip import GossipConfig
from spikemesh.utils.units import nats_to_bits

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()


def read_result(benchmark: str, name: str) -> float:
    results = json.loads((ROOT / "benchmarks" / "results" / f"{benchmark}.json").read_text())["results"]
    (line,) = (line for line in results if line["name"] == name)
    return float(line["value"])


def test_readme_and_documentation_are_short() -> None:
    assert len(README.split()) <= 800
    # The specifications have no limit, because they must give the reason for each rule.
    pages = [page for page in (ROOT / "docs").rglob("*.md") if page.parent.name != "design"]
    assert sum(len(page.read_text().split()) for page in pages) <= 40_000


def test_sample_is_what_the_shipped_model_writes() -> None:
    sample = re.search(r"^> \*\*(.+)\*\*(.+)$", README, re.MULTILINE)
    assert sample is not None
    prompt, continuation = sample.groups()
    assert spikemesh.generate("storybook", prompt).startswith(continuation)


def test_merge_example_is_correct() -> None:
    example = re.search(r"`(\[.*?\])` and `(\[.*?\])` give `(\[.*?\])`", README)
    assert example is not None
    first, second, merged = (np.array(json.loads(values), np.float32) for values in example.groups())
    assert np.array_equal(spikemesh.merge([{"w": first}, {"w": second}], out=None).tensors["w"], merged)


@pytest.mark.parametrize("target", re.findall(r"\]\((?!https:|#)([^)#]+)", README))
def test_link_target_exists(target: str) -> None:
    assert (ROOT / target).exists()


def read_demo_loss(model: str) -> float:
    return nats_to_bits(read_result("swarm_quality", f"seed0.loss.{model}"))


def test_results_table_matches_the_committed_benchmarks() -> None:
    merged, alone, centralized = map(read_demo_loss, ("merged", "single_worker", "centralized"))
    compression = read_result("wire", "wire.top25_times_smaller")
    spread_s = read_result("swarm_scale", "nodes10000.periods_to_99") * GossipConfig().period_s
    merge_s = read_result("merge_checkpoints.avx2", "shape.ours.wall")
    merge_mb = read_result("merge_checkpoints.avx2", "shape.ours.peak_memory") / 1e6
    assert re.findall(r"^\| [^|]+ \| (\d[^|]+) \|$", README, re.MULTILINE) == [
        f"{merged:.3f} (one worker: {alone:.3f}; centralized: {centralized:.3f})",
        f"{compression:.0f} times smaller than fp32",
        f"{spread_s:.1f} s",
        f"{merge_s:.0f} s, in {merge_mb:.0f} MB of memory",
    ]


def test_figures_in_the_prose_match_the_committed_benchmarks() -> None:
    assert f"for {read_result('billion.swarm', 'minutes'):.0f} minutes" in README
