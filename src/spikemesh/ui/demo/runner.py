"""The demo's main flow: create a run, train it with local workers, evaluate it, and write a report.

Progress is saved in the demo's folder, so an interrupted demo can resume.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

from spikemesh.errors import SpikemeshError, StoreCorrupt
from spikemesh.lm.create import create_run
from spikemesh.lm.data import Corpus
from spikemesh.lm.presets import load_preset
from spikemesh.lm.worker import TrainingSetup, load_dataset
from spikemesh.run.config.node_config import NodeConfig, encode_path
from spikemesh.run.folder import RunFolder
from spikemesh.ui.dashboard import write_report
from spikemesh.ui.demo.baselines import load_initial_model, train_baselines
from spikemesh.ui.demo.duration import Workload, measure_step_s
from spikemesh.ui.demo.results import Results, describe_results, evaluate_demo
from spikemesh.ui.demo.state import DemoState
from spikemesh.ui.demo.swarm import FOUNDER, NUM_SHARDS, train_swarm
from spikemesh.ui.display.formatting import sanitize_text
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import check_can_make_folder
from spikemesh.utils.system import keep_freed_memory, treat_termination_as_interrupt, usable_cores
from spikemesh.utils.units import quote_path


def run_demo(
    folder: Path,
    *,
    data: Path | None,
    seed: int,
    preset: str,
    fresh: bool,
    full: bool,
    compare: bool,
    dashboard_url: str | None,
) -> None:
    """Run or resume the demo and print its results. The parts that are already complete are skipped.

    Args:
        folder: Holds the workers' folders, the saved state and the report.
        data: The dataset. None means that of the demo in `folder`, or else Python's standard library.
        seed: Seeds the initial weights and the batch order.
        preset: A preset name or the path of a TOML file.
        fresh: Delete an existing demo in `folder` first.
        full: Train all rounds, even if that exceeds the time budget.
        compare: Also train the two baselines.
        dashboard_url: Where the caller serves the founder's dashboard, if it does. It is printed before training.
    """
    check_can_make_folder(folder)
    if fresh:
        if data is not None:  # Reject an unusable dataset before anything is deleted.
            _load_corpus(encode_path(data))
        _delete_demo(folder)
    state = DemoState.load(folder, seed=seed, data=data, full=full)
    results = _read_results(folder)
    treat_termination_as_interrupt()  # The workers then save their state.
    try:
        if results is None:
            results = _train(folder, state, preset, full=full, dashboard_url=dashboard_url)
            _write_results(folder, results)
        if compare and results.baselines is None:
            results = _compare(folder, state, results)
            _write_results(folder, results)
    except KeyboardInterrupt:
        print(f"Stopped cleanly. Run the same command to resume (the state is in {folder}).")
        raise
    _print_results(folder, results)


def _train(folder: Path, state: DemoState, preset: str, *, full: bool, dashboard_url: str | None) -> Results:
    start_s = time.monotonic() - state.wall_s
    corpus = _load_corpus(state.data)
    folder.mkdir(parents=True, exist_ok=True)
    state.save(folder)
    if not state.num_rounds:
        _create_run(RunFolder(folder / FOUNDER), state, corpus, preset, full=full)
        state.save(folder)
    if dashboard_url is not None:
        Console().print(Text.assemble("\n  Watch the run live at ", (dashboard_url, "bold cyan"), "\n"), soft_wrap=True)
    try:
        train_swarm(folder, state)
        with show_progress() as progress:
            results = evaluate_demo(folder, state, corpus, progress)
    finally:
        state.wall_s = time.monotonic() - start_s
        state.save(folder)
    return msgspec.structs.replace(results, wall_s=state.wall_s)


def _compare(folder: Path, state: DemoState, results: Results) -> Results:
    keep_freed_memory()
    founder = RunFolder(folder / FOUNDER)
    tokens = [worker.num_tokens for worker in results.workers]
    with show_progress() as progress:
        baselines = train_baselines(founder, _load_corpus(state.data), tokens, seed=state.seed, progress=progress)
    return msgspec.structs.replace(results, baselines=baselines)


def _load_corpus(data: str) -> Corpus:
    """Load the dataset at the encoded path `data`, and reject it if a worker's shard would be too small."""
    corpus = load_dataset(TrainingSetup(config=NodeConfig(data=data, data_shard=f"0/{NUM_SHARDS}"))).corpus
    assert corpus is not None
    return corpus


def _create_run(founder: RunFolder, state: DemoState, corpus: Corpus, preset: str, *, full: bool) -> None:
    """Create the run with as many rounds as this machine has time for, and record their number in `state`.

    The number of rounds is part of the genesis, the run's immutable description. Rewriting the genesis is safe here,
    because no worker has started yet.
    """
    config = load_preset(preset).train
    with show_progress() as progress:
        if not founder.has_genesis:
            progress.begin("creating the initial weights", 0)
            data = corpus if state.data else None
            create_run(founder, data=data, name="demo", preset=preset, seed=state.seed, progress=progress)
        progress.begin("measuring a training step", 0)
        step_s = measure_step_s(load_initial_model(founder), config)
    workload = Workload(
        full_rounds=config.num_rounds, inner_steps=config.inner_steps, step_s=step_s, num_cores=usable_cores()
    )
    genesis = founder.read_genesis()
    num_rounds = config.num_rounds if full else workload.choose_rounds()
    founder.write_genesis(msgspec.structs.replace(genesis, train={**genesis.train, "num_rounds": num_rounds}))
    state.num_rounds = num_rounds
    state.full_rounds = config.num_rounds
    print(workload.describe(num_rounds), flush=True)


def _read_results(folder: Path) -> Results | None:
    if not (path := folder / "report.json").exists():
        return None
    try:
        return msgspec.json.decode(path.read_bytes(), type=Results)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise StoreCorrupt(f"{path} is corrupt ({error}). Delete it, or add --fresh to start over.") from error


def _write_results(folder: Path, results: Results) -> None:
    """Write `report.html`, and then `report.json`, whose presence marks the demo as complete."""
    write_report(folder / FOUNDER, folder / "report.html", describe_results(results))
    write_file_atomic(folder / "report.json", msgspec.json.format(msgspec.json.encode(results), indent=1) + b"\n")


def _print_results(folder: Path, results: Results) -> None:
    console = Console()
    table = Table.grid(padding=(0, 2))
    founder = quote_path(folder / FOUNDER)
    for label, text in [*describe_results(results), ("Sample", results.sample.expandtabs(4).rstrip())]:
        table.add_row(Text(label, "bold"), Text(sanitize_text(text), overflow="fold"))
    console.print("", table, "")
    lines = [
        f"The report is {folder / 'report.html'}. Next steps:",
        f"  spikemesh dashboard {founder}",
        f"  spikemesh generate {founder}",
        "  spikemesh init my-run --data YOUR_TEXT",
        f"Add {'' if results.baselines else '--compare to train two baselines, or '}--fresh to repeat the demo.",
    ]
    console.out("\n".join(lines), highlight=False)


def _delete_demo(folder: Path) -> None:
    """Delete `folder`, unless it holds something other than a demo."""
    if folder.exists():
        if not (folder / "demo.json").exists() and any(folder.iterdir()):
            raise SpikemeshError(
                f"{folder} does not look like a demo folder, so it was not deleted. Choose another --folder."
            )
        shutil.rmtree(folder)
