"""Train and score models in parallel, one per core. Keep the models, and cache their results."""

from __future__ import annotations

import hashlib
import json
import multiprocessing
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import torch

from benchmarks.common.cache import Rerun, load_or_measure
from benchmarks.model.quality_parts.corpora import Corpus, Split
from benchmarks.model.quality_parts.recipes import Recipe
from benchmarks.model.quality_parts.training import train
from benchmarks.model.quality_parts.transformer import score_in_windows
from benchmarks.model.quality_parts.tuning import Trial, tune
from benchmarks.model.support.transformer_family import TransformerLM
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.models.spiking.inference import Runtime, score_documents
from spikemesh.models.spiking.model import read_model_file
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

BPB = "bits per byte"

Result = dict[str, Any]
Job = TypeVar("Job")
Outcome = TypeVar("Outcome")


@dataclass(frozen=True)
class Run:
    """A recipe, the corpus that it trains on, and the split that it is scored on."""

    recipe: Recipe
    corpus: Corpus
    split: Split

    @property
    def inputs(self) -> dict[str, Any]:
        """Everything that the result depends on, except for the code and the machine's speed."""
        return {"corpus": self.corpus.name, "split": self.split, **self.recipe.to_dict()}

    @property
    def name(self) -> str:
        digest = hashlib.sha256(json.dumps(self.inputs, sort_keys=True).encode()).hexdigest()
        return f"{self.corpus.name}.{self.recipe.kind}.{self.recipe.cpu_s}s.{digest[:8]}"


@dataclass(frozen=True)
class Lab:
    """Measures runs, and caches their results in `benchmarks/results/quality`.

    Attributes:
        folder: Where the trained models are kept.
        num_jobs: How many runs train at a time.
        rerun: Which cached results to measure again.
    """

    folder: Path
    num_jobs: int = 1
    rerun: Rerun = None

    def measure_all(self, runs: Sequence[Run]) -> list[Result]:
        """Return each run's result. The runs start in order, so list the longest first."""
        return self._map(self._measure, runs)

    def tune_all(self, starts: Sequence[Recipe], corpus: Corpus) -> list[list[Trial]]:
        """Return the trials of one search per recipe."""
        return self._map(partial(tune, validate=partial(self._validate, corpus)), starts)

    def find_model(self, run: Run) -> Path:
        """Return the file of a measured run. Exit if only its result has been kept, as in a fresh clone."""
        path = self._get_path(run)
        if not path.exists():
            raise SystemExit(f"There is no model {path}. Add `--rerun {run.name}` to train it again.")
        return path

    def _get_path(self, run: Run) -> Path:
        return self.folder / f"{run.name}.safetensors"

    def _map(self, work: Callable[[Job], Outcome], jobs: Sequence[Job]) -> list[Outcome]:
        if self.num_jobs == 1:
            return [work(job) for job in jobs]
        with ProcessPoolExecutor(self.num_jobs, multiprocessing.get_context("spawn"), prepare_process) as pool:
            return list(pool.map(work, jobs))

    def _validate(self, corpus: Corpus, recipe: Recipe) -> float:
        loss: float = self._measure(Run(recipe, corpus, "valid"))["bits_per_byte"]
        return loss

    def _measure(self, run: Run) -> Result:
        return load_or_measure("quality", run.name, run.inputs, partial(self._train_and_score, run), rerun=self.rerun)

    def _train_and_score(self, run: Run) -> Result:
        documents = run.corpus.read(run.split)
        model, totals = train(run.recipe, ConcatenatedText(run.corpus.read("train")))
        path = self._get_path(run)
        path.parent.mkdir(parents=True, exist_ok=True)
        model.save_pretrained(path)
        if run.recipe.kind == "spiking":
            score = score_documents(Runtime(read_model_file(path)), documents)
        else:
            # The trained model's layers would be compiled again for each length of a window.
            score = score_in_windows(TransformerLM.from_pretrained(path), documents, run.recipe.train.seq_len)
        return {
            "bits_per_byte": round(nats_to_bits(score.total_nats / score.num_bytes), 4),
            "num_parameters": sum(values.numel() for values in model.parameters()),
            "num_train_steps": totals.num_steps,
            "num_train_bytes": totals.num_bytes,
        }


def prepare_process() -> None:
    """Set up this process to train on one thread, at full speed."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Attention can produce subnormal numbers, on which some CPUs are very slow.
    keep_freed_memory()
