"""Check that SpikingJelly reproduces the spikes of a model exported as a NIR graph.

SpikingJelly is installed under build/nir_exchange on first use. Its importer supports Linear nodes and LIF nodes whose
neurons are all equal, but no Delay or LI nodes, so it gets the output of `spikemesh export --format nir-core`. Its
response to `--format nir` is reported too.

Our model computes the input currents. SpikingJelly returns the spikes of every population, and the script feeds delayed
spikes back in.

Shapes: L tokens, N neurons of all populations, D model width.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch

from benchmarks import ROOT
from benchmarks.common.environments import ensure_environment
from benchmarks.common.report import Report
from benchmarks.model.support.init_schemes import record_spikes
from spikemesh.codec import write_tensors
from spikemesh.models import ClassicConfig, SpikingLM, build_model_metadata, initialize, to_dense_tensors
from spikemesh.run.config.presets import load_preset
from spikemesh.train import AdamW, Corpus, sample_batch, train_step

ENVIRONMENT_FOLDER = ROOT / "build" / "nir_exchange"
PACKAGES = ("spikingjelly==2.0.0", "nir==1.0.8", "nirtorch==2.6")
"""These packages are installed without their dependencies.

SpikingJelly declares torchvision and torchaudio, which have no CPU-only build for this torch and are not used here.
"""
DEPENDENCIES = ("numpy", "h5py", "loguru", "scipy", "tqdm", "matplotlib", "packaging", "requests")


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


def run_our_model(
    model: SpikingLM, tokens: npt.NDArray[np.int64]
) -> tuple[npt.NDArray[np.float32], npt.NDArray[np.float32]]:
    """Run our model on one sequence. Return the spikes [L, N] and the input currents [L, D]."""
    spikes = record_spikes(model, torch.from_numpy(tokens)[None])
    with torch.no_grad():
        currents, _ = model.embed(torch.from_numpy(tokens)[:, None], model.initial_state(1).last_tokens)
    return np.concatenate([spikes[name][:, 0].numpy() for name in model.config.graph.populations], axis=1), currents[
        :, 0
    ].numpy()


def export_graph(model: SpikingLM, graph_format: str, folder: Path) -> Path:
    source, out = folder / "model.safetensors", folder / f"{graph_format}.nir"
    source.write_bytes(write_tensors(to_dense_tensors(model), build_model_metadata(model.config)))
    command = [sys.executable, "-m", "spikemesh", "export", source, "-o", out, "--format", graph_format]
    subprocess.run(command, check=True, stdout=sys.stderr)
    return out


def run_spikingjelly(python: Path, graph: Path, **arrays: npt.NDArray[np.generic]) -> dict[str, object]:
    """Run a graph in SpikingJelly. Return `{"spikes": [L, N]}`, or `{"error": message}` if the import fails."""
    np.savez(graph.with_suffix(".npz"), **arrays)
    script = [python, Path(__file__).parent / "scripts" / "run_spikingjelly.py", graph, graph.with_suffix(".npz")]
    process = subprocess.run([*map(str, script)], check=True, stdout=subprocess.PIPE, text=True, env={"PYTHONPATH": ""})
    return json.loads(process.stdout.splitlines()[-1])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tokens", type=int, default=200)
    parser.add_argument("--steps", type=int, default=60, help="training steps before the export")
    report = Report(__file__, parser=parser)
    python = ensure_environment(ENVIRONMENT_FOLDER, packages=DEPENDENCIES, no_deps=PACKAGES) / "python"
    corpus = Corpus.standard_library()
    torch.set_num_threads(1)
    configs = {
        "tiny": load_preset("tiny")[0],
        "classic-nano": load_preset("classic-nano")[0],
        "deep": ClassicConfig(d_model=24, d_ff=40, num_layers=3, density=0.25),
    }
    with tempfile.TemporaryDirectory() as temp_dir:
        for name, config in configs.items():
            model = train_briefly(config, corpus, report.arguments.steps)
            tokens = np.asarray(corpus.held_out_text[: report.arguments.tokens], np.int64)
            expected, currents = run_our_model(model, tokens)
            folder = Path(temp_dir, name)
            folder.mkdir()
            start = time.perf_counter()
            sizes = [config.d_model, config.d_ff] * config.num_layers + [config.d_model]
            result = run_spikingjelly(
                python,
                export_graph(model, "nir-core", folder),
                currents=currents,
                delays=config.graph.populations["blocks.0.stream"].delays()
                if config.num_axon_delays > 1
                else np.zeros(0, np.int64),
                sizes=np.array(sizes),
            )
            report.record(f"{name}.seconds", time.perf_counter() - start, "s", note="export, import and run")
            if "error" in result:
                raise SystemExit(f"SpikingJelly cannot import the nir-core graph: {result['error']}")
            spikes = np.array(result["spikes"], np.float32)
            num_different = int((spikes != expected).sum())
            report.record(
                f"{name}.neurons",
                sum(sizes),
                "neurons",
                note=f"{config.num_layers} blocks, trained, so each neuron has its own decay and threshold",
            )
            report.record(f"{name}.spikes", float(expected.sum()), "spikes", note=f"in {len(tokens)} tokens")
            report.at_most(
                f"{name}.different", num_different, "spikes", target=0, note="between SpikingJelly 2.0 and our model"
            )
            full_result = run_spikingjelly(python, export_graph(model, "nir", folder), currents=currents)
            report.record(
                f"{name}.full_graph", str(full_result.get("error", "accepted")), "SpikingJelly", note="--format nir"
            )
    return report.finish()
