"""The demo's main flow: create a public run, train it with local workers, evaluate it, and write a report.

The demo's folder holds one folder per worker. The run is created in the folder of the first worker, the *founder*.
`demo.json` is written first, and marks the demo's folder as one that may be deleted for a new demo. `report.json` is
written last, and marks the demo as finished.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path
from typing import TypeVar

import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

from spikemesh.errors import SpikemeshError, StoreCorrupt
from spikemesh.lm.create import create_run
from spikemesh.lm.data import Corpus
from spikemesh.lm.dataset_setup import choose_founder_options
from spikemesh.lm.presets import BUDGET_KEY, load_preset
from spikemesh.lm.worker_data import check_enough_text
from spikemesh.run.config.node_config import decode_dataset, encode_dataset
from spikemesh.run.folder import RunFolder
from spikemesh.ui.dashboard import write_report
from spikemesh.ui.demo.baselines import train_baselines
from spikemesh.ui.demo.results import Results, describe_results, evaluate_demo
from spikemesh.ui.demo.swarm import FOUNDER, NUM_FIRST_WORKERS, train_swarm
from spikemesh.ui.display.formatting import sanitize_text
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import check_can_make_folder
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.system.process import treat_termination_as_interrupt
from spikemesh.utils.units import quote_path

T = TypeVar("T")

BUDGET_FACTOR = NUM_FIRST_WORKERS - 0.5
"""The demo's budget is this many times the preset's. The founder spends half of its time on screening and scoring."""


class DemoOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `demo.json`. The baselines need these options, and may be trained by a later command."""

    seed: int
    data: str
    """The dataset's encoded location, or "" for Python's standard library."""


def run_demo(
    folder: Path,
    *,
    data: str | Path | None,
    seed: int,
    preset: str,
    fresh: bool,
    compare: bool,
    dashboard_url: str | None,
) -> None:
    """Run the demo and print its results. If `folder` holds a finished demo, print those without training again.

    Args:
        folder: Holds the workers' folders and the report.
        data: The dataset. None means that of the finished demo in `folder`, or else Python's standard library.
        seed: Seeds the initial weights, the sample and the baselines. Each worker derives its batch order from its key.
        preset: A preset name or the path of a TOML file.
        fresh: Delete an existing demo in `folder` first.
        compare: Also train two baselines without a swarm: a single worker, and centralized training on all data.
        dashboard_url: Where the caller serves the founder's dashboard, if it does. It is printed before training.

    Raises:
        SpikemeshError: If `folder` holds other files. Without `fresh`, also if it holds an unfinished demo, or one with
            another seed or dataset.
    """
    check_can_make_folder(folder)
    has_demo = (folder / "demo.json").exists()
    if not has_demo and folder.exists() and any(folder.iterdir()):
        raise SpikemeshError(f"{folder} holds files that are not a demo.", hint="Choose another --folder.")
    treat_termination_as_interrupt()  # The demo then stops its workers before it exits.
    options = DemoOptions(seed=seed, data="" if data is None else encode_dataset(data))
    if has_demo and not fresh:
        options, results = _read_finished_demo(folder, options)
    else:
        results = _train(folder, options, preset, dashboard_url)
        _write_results(folder, results)
    if compare and results.baselines is None:
        keep_freed_memory()  # This tunes malloc for training, which the baselines do in this process.
        tokens = [worker.num_tokens for worker in results.workers]
        with show_progress() as progress:
            corpus = _load_corpus(options.data)
            baselines = train_baselines(
                RunFolder(folder / FOUNDER), corpus, tokens, seed=options.seed, progress=progress
            )
        results = msgspec.structs.replace(results, baselines=baselines)
        _write_results(folder, results)
    _print_results(folder, results)


def _read_finished_demo(folder: Path, requested: DemoOptions) -> tuple[DemoOptions, Results]:
    """Return the options and the results of the demo in `folder`, if it is finished and is the requested one."""
    saved = _read_json(folder / "demo.json", DemoOptions)
    if not (folder / "report.json").exists():
        problem = "that was interrupted or is still running"
    elif saved.seed != requested.seed:
        problem = f"with seed {saved.seed}, not {requested.seed}"
    elif requested.data and saved.data != requested.data:
        problem = f"that was trained on {saved.data or 'the default dataset'}, not on {requested.data}"
    else:
        return saved, _read_json(folder / "report.json", Results)
    raise SpikemeshError(
        f"{folder} holds a demo {problem}.",
        hint="Add --fresh to delete it and start over (`make demo ARGS=--fresh`), or choose another --folder.",
    )


def _read_json(path: Path, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise StoreCorrupt(f"{path} is corrupt ({error}).", hint="Add --fresh to start over.") from error


def _train(folder: Path, options: DemoOptions, preset: str, dashboard_url: str | None) -> Results:
    """Replace any earlier demo in `folder` by a new one, and train and evaluate it."""
    start_s = time.monotonic()
    corpus = _load_corpus(options.data)  # An unusable dataset must be rejected before anything is deleted.
    if (folder / "demo.json").exists():
        shutil.rmtree(folder)
    folder.mkdir(parents=True, exist_ok=True)
    write_file_atomic(folder / "demo.json", msgspec.json.encode(options))

    with show_progress() as progress:
        progress.begin("creating the initial weights", 0)
        founder = RunFolder(folder / FOUNDER)
        data = corpus if options.data else None
        worker_options = choose_founder_options(decode_dataset(options.data), corpus.listing) if options.data else {}
        train_config = load_preset(preset).train
        create_run(
            founder,
            data=data,
            name="demo",
            preset=preset,
            overrides={BUDGET_KEY: round(BUDGET_FACTOR * train_config.budget_tokens)},
            seed=options.seed,
            public=True,
            progress=progress,
        )
    if dashboard_url is not None:
        Console().print(Text.assemble("\n  Watch the run live at ", (dashboard_url, "bold cyan"), "\n"), soft_wrap=True)

    train_swarm(folder, round_tokens=train_config.round_tokens, options=worker_options)
    with show_progress() as progress:
        results = evaluate_demo(folder, corpus, seed=options.seed, progress=progress)
    return msgspec.structs.replace(results, wall_s=time.monotonic() - start_s)


def _load_corpus(data: str) -> Corpus:
    """Sample the dataset at the encoded location `data`, and reject it if it is too small."""
    corpus = Corpus.load(decode_dataset(data) if data else None)
    check_enough_text(corpus)
    return corpus


def _write_results(folder: Path, results: Results) -> None:
    """Write `report.html`, and then `report.json`, whose presence marks the demo as finished."""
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
