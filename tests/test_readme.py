"""The README is short, and its examples, links and numbers are correct."""

from __future__ import annotations

import doctest
import json
import re
from pathlib import Path
from statistics import mean

import pytest

from spikemesh.swarm.node import GossipConfig
from spikemesh.utils.units import nats_to_bits

ROOT = Path(__file__).parent.parent
README = (ROOT / "README.md").read_text()


def read_result(benchmark: str, name: str) -> float:
    results = json.loads((ROOT / "benchmarks" / "results" / f"{benchmark}.json").read_text())["results"]
    (line,) = (line for line in results if line["name"] == name)
    assert line["holds"] or benchmark.endswith("avx2"), f"the README quotes {name}, which misses its target"
    return float(line["value"])


def test_prose_has_at_most_900_words() -> None:
    prose = re.sub(r"```.*?```|^\|[^\n]*|\]\([^)]*\)", "", README, flags=re.DOTALL | re.MULTILINE)
    assert 300 < len(prose.split()) <= 900


def test_python_example_runs() -> None:
    failures, attempts = doctest.testfile(str(ROOT / "README.md"), module_relative=False)
    assert attempts >= 4 and failures == 0


@pytest.mark.parametrize("target", re.findall(r"\]\((?!https:|#)([^)#]+)", README))
def test_link_target_exists(target: str) -> None:
    assert (ROOT / target).exists()


def test_results_table_matches_the_committed_benchmarks() -> None:
    def loss_bpb(model: str) -> float:
        return nats_to_bits(mean(read_result("swarm_quality", f"seed{seed}.loss.{model}") for seed in (0, 1)))

    spread_s = read_result("swarm_scale", "nodes10000.periods_to_99") * GossipConfig().period_s
    speedup = "side.3GB.faster_than.mergekit_linear"
    runs = "nano.swarm.4x96.top1_4", "nano.swarm.4x96.top1_64"
    assert all(f"({read_result('swarm_scaling.targets', f'{run}.compression'):.0f}× smaller" in README for run in runs)
    expected = [
        *((f"{loss_bpb(model):.3f} bpb", "swarm_quality") for model in ("single_worker", "merged", "centralized")),
        *((f"{nats_to_bits(read_result('swarm_scaling.targets', run)):.3f} bpb", "swarm_scaling") for run in runs),
        (f"{spread_s:.1f} s", "swarm_scale"),
        (f"{read_result('merge_checkpoints.avx512', 'shape.ours.wall'):.1f} s", "merge_checkpoints"),
        (f"{read_result('merge_checkpoints.avx512', 'shape.ours.peak_memory') / 1e6:.0f} MB", "merge_checkpoints"),
        (f"{read_result('merge_checkpoints.avx512', speedup):.1f}×", "merge_checkpoints"),
        (f"{read_result('merge_checkpoints.avx2', speedup):.1f}×", "merge_checkpoints"),
        *((f"{read_result('wikitext', f'{kind}.1M.loss'):.3f} bpb", "wikitext") for kind in ("spiking", "aided")),
        (f"{100 * read_result('wikitext', 'ratio.1M.operations'):.0f} %", "wikitext"),
    ]
    assert re.findall(r"^\| [^|]+ \| ([^|]+) \| `(\w+)` \|$", README, re.MULTILINE) == expected
