"""Cache the results of long runs, so that an interrupted benchmark resumes where it stopped.

Each run is stored as `benchmarks/results/FOLDER/NAME.json`, together with the inputs that it depends on. A stored run
is reused only if its inputs are unchanged. The code is not among the inputs, so each run records its commit.

`--rerun` repeats the runs that began before the command did. For several commands to share their new runs, first
`export SPIKEMESH_RERUN_BEFORE=$(date -u +%FT%T)`. They may run at the same time.
"""

from __future__ import annotations

import argparse
import datetime
import fcntl
import json
import os
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.report import RESULTS, describe_commit, run_commits
from spikemesh.lm.train import TrainConfig
from spikemesh.utils.hardware import detect_hardware

Rerun = Sequence[str] | None
"""Substrings of the names of cached runs to measure again. An empty sequence selects all, and None selects none."""


def _format_now() -> str:
    return datetime.datetime.now(datetime.UTC).isoformat()


RERUN_BEFORE = os.environ.setdefault("SPIKEMESH_RERUN_BEFORE", _format_now())


def add_rerun_option(parser: argparse.ArgumentParser) -> None:
    """Add the option `--rerun [NAME ...]`."""
    help_text = "measure cached runs again: all of them, or those whose name contains a NAME"
    parser.add_argument("--rerun", nargs="*", metavar="NAME", help=help_text)


def describe_training(config: TrainConfig) -> dict[str, Any]:
    """Return `config` as an input of a run. `step_size` is left out, because it follows from the optimizer."""
    return {key: value for key, value in config.to_dict().items() if key != "step_size"}


def load_cached(folder: str, name: str, inputs: dict[str, Any]) -> dict[str, Any] | None:
    """Return a cached run, or None if it is missing or was measured with other inputs."""
    path = _get_path(folder, name)
    if not path.exists():
        return None
    cached: dict[str, Any] = json.loads(path.read_text())
    return cached if cached["inputs"] == json.loads(json.dumps(inputs)) else None


def load_or_measure(
    folder: str, name: str, inputs: dict[str, Any], measure: Callable[[], dict[str, Any]], *, rerun: Rerun
) -> dict[str, Any]:
    """Return a cached run, or call `measure` and cache its result. The cache is written even without `--commit`."""
    is_selected = rerun is not None and (not rerun or any(part in name for part in rerun))
    path = _get_path(folder, name)
    with Path(tempfile.gettempdir(), f"spikemesh-{os.getuid()}-{folder}-{path.stem}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another process may be measuring this run.
        result = load_cached(folder, name, inputs)
        if result is None or (is_selected and result["date"] < RERUN_BEFORE):
            result = {
                "inputs": inputs,
                "date": _format_now(),
                "commit": describe_commit(),
                "cpu": detect_hardware().cpu,
            }
            result |= measure()
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(json.dumps(result, indent=1) + "\n")
    run_commits.add(result["commit"])
    return result


def _get_path(folder: str, name: str) -> Path:
    return RESULTS / folder / f"{name.replace(' ', '_')}.json"
