"""Time the everyday commands, through the command line and through Python, beside a peer or a limit.

Each figure is a new process with one thread on the CPU, imports included. `join` is timed until its first step, of one
short sequence, shows in the node's statistics. The run is the founder's, and has no updates yet. `init` has already
tried a Hugging Face model's config, which the other commands then skip.

    init, join, eval, generate   The peer is a plain script for transformers. In place of a spiking model, it has a
                                 Llama with as many parameters and the same size of vocabulary.
    export, merge                The limit is to read and hash the weights, and to write them once. The peer of a
                                 Hugging Face model's export loads and saves it.
    status                       The limit is a Python that reads the node's JSON file.

Other programs disturb the wall time more than the CPU time, so the ratios compare CPU times. One repetition of all
parts takes about 15 CPU minutes, and needs Linux. The part `pythia-14m` downloads its model.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from safetensors.numpy import load_file, save_file

from benchmarks.common.datasets import InMemoryDataset
from benchmarks.common.report import Report, run_parts
from benchmarks.merge.scripts import io_floor
from benchmarks.merge.support.meter import Run, measure
from spikemesh.lm.presets import load_preset
from spikemesh.models.spiking.model import ModelWeights, read_model_file, write_model_file
from spikemesh.run.monitor.statistics import STATUS_NAME, read_statistics

MODELS = {"nano": "nano", "dense-85m": "dense-85m", "pythia-14m": "hf:EleutherAI/pythia-14m"}
PEERS = Path(__file__).parent / "commands_parts" / "peers.py"
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "RAYON_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}

TRAIN_BYTES = 4_000_000
TEST_BYTES = 8000
SEQ_LEN = 128
OVERRIDES = {"train.batch_size": 1, "train.seq_len": SEQ_LEN}
PROMPT = "def main("
GENERATED_BYTES = 200

Arguments = Sequence[object]


class Case(NamedTuple):
    """Three ways to do the same work. Each writes to the path `out`, if it writes anything."""

    cli: Arguments
    python: str
    """Code that follows `import spikemesh`."""
    baseline: Arguments
    """The arguments of the Python that runs the peer or the limit."""
    baseline_name: str


def time_python(arguments: Arguments, until: Callable[[], bool] = lambda: False) -> Run:
    run = measure([sys.executable, *map(str, arguments)], environment=ENVIRONMENT, limit_s=1800, until=until)
    if run.error:
        raise RuntimeError(f"{arguments}: {run.error}")
    return run


def compare(
    report: Report,
    name: str,
    case: Case,
    *,
    prepare: Callable[[], object] = lambda: None,
    until: Callable[[], bool] = lambda: False,
) -> None:
    """Report the fastest repetition of each way. The last output of each is left as `NAME.WAY`."""
    ways = {
        "baseline": case.baseline,
        "cli": ["-m", "spikemesh", *case.cli],
        "python": ["-c", f"import spikemesh; {case.python}"],
    }
    runs: dict[str, list[Run]] = {way: [] for way in ways}
    for _ in range(report.arguments.repeats):
        for way, arguments in ways.items():
            report.begin(f"{name}.{way}")
            shutil.rmtree(f"{name}.{way}", ignore_errors=True)
            Path("out").mkdir()
            prepare()
            runs[way].append(time_python(arguments, until))
            Path("out").rename(f"{name}.{way}")
    best = {way: min(runs[way], key=lambda run: run.cpu_s) for way in ways}
    for way, run in best.items():
        note = case.baseline_name if way == "baseline" else f"{run.peak_bytes / 1e6:,.0f} MB of private memory"
        report.record(f"{name}.{way}.cpu", run.cpu_s, "CPU s", note=note)
        report.record(f"{name}.{way}.wall", run.wall_s, "s", note=f"the load average is {os.getloadavg()[0]:.1f}")
        if way != "baseline":
            ratio = run.cpu_s / best["baseline"].cpu_s
            report.record(f"{name}.{way}.ratio", ratio, "times", note=f"the CPU time of {case.baseline_name}")


def has_taken_a_step() -> bool:
    statistics = read_statistics(Path("out/run"))
    return statistics is not None and statistics.worker is not None and statistics.worker.num_tokens > 0


def write_other_model(source: Path, out: Path) -> None:
    """Write an export with slightly different weights, because a merge would skip a duplicate."""
    if source.is_file():
        weights = read_model_file(source)
        tensors = {name: 1.01 * weights.get_floats(name) for name in weights.tensors}
        write_model_file(out, ModelWeights(weights.config, tensors))
    else:
        path = shutil.copytree(source, out) / "model.safetensors"
        save_file({name: 1.01 * values for name, values in load_file(path).items()}, path, {"format": "pt"})


def measure_commands(model: str, report: Report) -> None:
    """Run the commands in the current folder. Each takes its input from the one before."""
    dataset = InMemoryDataset.standard_library()
    for name, documents, size in (
        ("train.txt", dataset.train, TRAIN_BYTES),
        ("test.txt", dataset.held_out, TEST_BYTES),
    ):
        Path(name).write_text(b"".join(documents)[:size].decode(errors="ignore"))
    peer = "the peer, transformers"
    limit = "the limit, reading, hashing and writing"

    is_spiking = not model.startswith("hf:")
    if is_spiking:
        config = load_preset(model).model
        sizes = config.vocab_size, config.num_layers, config.layout.num_parameters
        peer_init = [PEERS, "create", "train.txt", "out/model", *sizes]
    else:
        peer_init = [PEERS, "copy", model.removeprefix("hf:"), "out/model"]
        time_python([*peer_init[:-1], "downloaded"])
    option = "preset" if is_spiking else "model"
    settings = [f"--set={key}={value}" for key, value in OVERRIDES.items()]
    cli = ["init", "out/run", f"--{option}", model, "--data", "train.txt", *settings]
    python = f"spikemesh.create('out/run', {option}={model!r}, data='train.txt', overrides={OVERRIDES})"
    compare(report, "init", Case(cli, python, peer_init, peer))
    run = "init.cli/run"
    peer_model = "init.baseline/model"

    cli = ["join", "out/run", "--bind", "127.0.0.1:0", "--threads", "1", "--json-lines"]
    python = "spikemesh.join('out/run', bind='127.0.0.1:0', threads=1).wait()"
    case = Case(cli, python, [PEERS, "step", peer_model, "test.txt", SEQ_LEN], peer)
    compare(report, "join", case, prepare=lambda: shutil.copytree(run, "out/run"), until=has_taken_a_step)

    node = "join.cli/run"
    read_json = ["-c", f"import json; print(json.load(open('{node}/{STATUS_NAME}')))"]
    python = f"print(spikemesh.open('{node}').statistics())"
    compare(report, "status", Case(["status", node], python, read_json, "the limit, reading JSON"))

    cli = ["eval", run, "--data", "test.txt"]
    python = f"spikemesh.evaluate('{run}', 'test.txt')"
    compare(report, "eval", Case(cli, python, [PEERS, "evaluate", peer_model, "test.txt", SEQ_LEN], peer))

    cli = ["generate", run, "--prompt", PROMPT, "--length", str(GENERATED_BYTES)]
    python = f"spikemesh.generate('{run}', '{PROMPT}', num_bytes={GENERATED_BYTES})"
    compare(report, "generate", Case(cli, python, [PEERS, "generate", peer_model, PROMPT, GENERATED_BYTES], peer))

    name = "model.safetensors" if is_spiking else "model"
    cli = ["export", run, "--out", f"out/{name}"]
    if is_spiking:
        python = f"spikemesh.open('{run}').load_model().save_pretrained('out/{name}')"
        case = Case(cli, python, [io_floor.__file__, "out/copy", f"{peer_model}/model.safetensors"], limit)
    else:
        case = Case(cli, f"spikemesh.export_hf('{run}', 'out/{name}')", [PEERS, "copy", peer_model, "out/copy"], peer)
    compare(report, "export", case)

    inputs = [f"export.cli/{name}", f"other-{name}"]
    write_other_model(*map(Path, inputs))
    files = inputs if is_spiking else [f"{folder}/model.safetensors" for folder in inputs]
    cli = ["merge", *inputs, "--out", f"out/{name}"]
    python = f"spikemesh.merge({inputs}, out='out/{name}')"
    compare(report, "merge", Case(cli, python, [io_floor.__file__, "out/copy", *files], limit))


def measure_in_new_folder(model: str, report: Report) -> None:
    with tempfile.TemporaryDirectory(prefix="spikemesh-commands-") as folder, contextlib.chdir(folder):
        measure_commands(model, report)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=2, help="the fastest counts (default: %(default)s)")
    return run_parts(__file__, parser, {name: partial(measure_in_new_folder, model) for name, model in MODELS.items()})
