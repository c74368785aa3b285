"""Check which simulators reproduce the spikes of a model exported as a NIR graph.

SpikingJelly and snnTorch must reproduce every spike of `spikemesh export --format nir-core`, when run as in
examples/run_nir.py. Norse's result is reported too, as is each importer's response to `--format nir`. Norse is
installed under build/nir_exchange on first use, without its dependencies, which include torchvision.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import nir
import torch

from benchmarks import ROOT
from benchmarks.common.report import Report
from examples.run_nir import LOADERS, run_graph, run_model
from spikemesh.models import ClassicConfig, SpikingLM, initialize
from spikemesh.run.config.presets import load_preset
from spikemesh.train import AdamW, Corpus, sample_batch, train_step

NORSE, NORSE_FOLDER = "norse==1.1.0", ROOT / "build" / "nir_exchange"


def train_briefly(config: ClassicConfig, corpus: Corpus, num_steps: int) -> SpikingLM:
    """Train a model briefly, so that every neuron has its own decay and threshold."""
    train_config = load_preset("tiny").train.replace(num_rounds=num_steps, inner_steps=1)
    text = corpus.train_text
    model = initialize(config, sample_batch(text, seed=0, step=0, batch_size=16, seq_len=64)[:, :-1], seed=0)
    optimizer = AdamW(model, train_config)
    for step in range(num_steps):
        sequences = sample_batch(
            text, seed=0, step=step, batch_size=train_config.batch_size, seq_len=train_config.seq_len
        )
        train_step(model, optimizer, torch.from_numpy(sequences), train_config.lr_at(step / num_steps), train_config)
    return model


def load_norse(path: Path) -> Any:
    if not (NORSE_FOLDER / "norse").exists():
        command = [sys.executable, "-m", "pip", "install", "-qq", "--no-deps", "--target", NORSE_FOLDER, NORSE]
        subprocess.run(command, check=True)
    sys.path.append(str(NORSE_FOLDER))
    import norse.torch

    return norse.torch.from_nir(nir.read(path), dt=1e-4, ignore_warnings=True)


def export_graph(source: Path, graph_format: str) -> Path:
    out = source.with_name(f"{graph_format}.nir")
    command = [sys.executable, "-m", "spikemesh", "export", source, "-o", out, "--format", graph_format]
    subprocess.run(command, check=True, stdout=sys.stderr)
    return out


def describe_import(load: Callable[[Path], Any], graph: Path) -> str:
    """Return the importer's error, or the number of values that the graph returns for one time step."""
    (node,) = nir.read(graph).inputs.values()
    try:
        output, _ = load(graph)(torch.zeros(1, *node.input_type["input"]))
    except (ValueError, KeyError, AssertionError) as error:
        return f"{type(error).__name__}: {error}"
    return f"{output.shape[1]} outputs"


def check_model(report: Report, name: str, source: Path, tokens: torch.Tensor) -> None:
    model, core = SpikingLM.from_pretrained(source), export_graph(source, "nir-core")
    expected = run_model(model, tokens)
    note = f"{model.config.num_layers} blocks, trained, so each neuron has its own decay and threshold"
    report.record(f"{name}.neurons", expected.shape[1], "neurons", note=note)
    report.record(f"{name}.spikes", float(expected.sum()), "spikes", note=f"in {len(tokens)} tokens")
    for simulator, load in LOADERS.items():
        with contextlib.redirect_stdout(sys.stderr):  # snnTorch prints while it imports.
            num_different = int((run_graph(load(core), model, tokens) != expected).sum())
        report.at_most(f"{name}.{simulator}.different", num_different, "spikes", target=0, note="--format nir-core")
    if name == "tiny":
        report.record(f"{name}.norse.core", describe_import(load_norse, core), "", note="--format nir-core")
        full = export_graph(source, "nir")
        for simulator, load in {**LOADERS, "norse": load_norse}.items():
            report.record(f"{name}.{simulator}.full_graph", describe_import(load, full), "", note="--format nir")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=200)
    parser.add_argument("--steps", type=int, default=60, help="training steps before the export")
    report = Report(__file__, parser=parser)
    corpus = Corpus.standard_library()
    tokens = torch.tensor([*bytes(corpus.held_out_text[: report.arguments.tokens])])
    torch.set_num_threads(1)
    configs = {
        "tiny": load_preset("tiny").model,
        "classic-nano": load_preset("classic-nano").model,
        "deep": ClassicConfig(d_model=24, d_ff=40, num_layers=3, density=0.25),
    }
    for name, config in configs.items():
        with tempfile.TemporaryDirectory() as folder:
            model = train_briefly(config, corpus, report.arguments.steps)
            check_model(report, name, model.save_pretrained(folder), tokens)
    return report.finish()
