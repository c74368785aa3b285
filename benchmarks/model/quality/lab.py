"""Run experiments in parallel, one per core, and cache their results."""

from __future__ import annotations

import argparse
import multiprocessing
import os
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any, Literal, get_args

from benchmarks import ROOT
from benchmarks.common.cache import Rerun, add_rerun_option, load_or_measure
from benchmarks.model.quality.corpora import Corpus, Split
from benchmarks.model.quality.measurement import Experiment
from benchmarks.model.quality.recipes import Recipe
from spikemesh.utils.system import usable_cores

Result = dict[str, Any]
Measurement = Literal["valid", "test"]

BPB = "bits per byte"


def add_lab_options(parser: argparse.ArgumentParser, data_help: str) -> None:
    parser.add_argument("--data", type=Path, required=True, help=data_help)
    parser.add_argument("--checkpoints", type=Path, default=ROOT / "build", help="default: build")
    parser.add_argument("--jobs", type=int, default=usable_cores(), help="runs at a time; default: one per core")
    add_rerun_option(parser)


class Lab:
    """Measures recipes on one corpus. Results are cached in `benchmarks/results/<name of the corpus>`.

    Args:
        corpus: The text to train and score on.
        checkpoints: Where trained and half-trained models are kept.
        num_jobs: How many runs train at a time.
        rerun: Which cached results to measure again.
    """

    def __init__(self, corpus: Corpus, checkpoints: Path, *, num_jobs: int = 1, rerun: Rerun = None) -> None:
        self._corpus = corpus
        self._checkpoints = checkpoints
        self._num_jobs = num_jobs
        self._rerun = rerun
        self._results: dict[tuple[Recipe, Measurement], Result] = {}

    @classmethod
    def from_arguments(cls, corpus: Corpus, parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> Lab:
        """Create a lab from the options of `add_lab_options`. Exit with a usage error if the data is wrong."""
        try:
            for split in get_args(Split):
                corpus.read(split)
        except ValueError as error:
            parser.error(str(error))
        return cls(corpus, arguments.checkpoints, num_jobs=arguments.jobs, rerun=arguments.rerun)

    def measure(self, recipe: Recipe, what: Measurement) -> Result:
        """Return a cached result, or compute it in this process."""
        if (recipe, what) not in self._results:
            experiment = Experiment(recipe, self._corpus, self._checkpoints)
            work = experiment.validate if what == "valid" else experiment.test
            name = f"{experiment.name}.{what}"
            result = load_or_measure(self._corpus.name, name, experiment.inputs, work, rerun=self._rerun)
            self._results[recipe, what] = result
        return self._results[recipe, what]

    def measure_all(self, recipes: Iterable[Recipe], what: Measurement) -> None:
        """Measure several recipes in parallel, after which `measure` returns their results at once."""
        os.environ["OMP_NUM_THREADS"] = "1"  # The processes inherit this.
        with ProcessPoolExecutor(self._num_jobs, multiprocessing.get_context("spawn")) as pool:
            futures = {recipe: pool.submit(self.measure, recipe, what) for recipe in dict.fromkeys(recipes)}
        self._results |= {(recipe, what): future.result() for recipe, future in futures.items()}

    def get_loss(self, recipe: Recipe, split: Measurement) -> float:
        """Return a recipe's loss in bits per byte."""
        loss: float = self.measure(recipe, split)["bits_per_byte"]
        return loss

    @property
    def cpu_hours(self) -> float:
        """The training and scoring time of all results so far, including cached ones."""
        seconds = [result.get("train_cpu_s", 0) + result.get("score_cpu_s", 0) for result in self._results.values()]
        return sum(seconds) / 3600
