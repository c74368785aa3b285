"""Train and score models in parallel, one per core. Keep the models, and cache their results."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import torch

from benchmarks.common.cache import Rerun, load_or_measure
from benchmarks.common.corpora import Books
from benchmarks.common.report import run_commits
from benchmarks.model.ladder_parts.hybrid import HybridLM
from benchmarks.model.ladder_parts.recipes import Recipe
from benchmarks.model.ladder_parts.training import train
from benchmarks.model.ladder_parts.transformer import score_in_windows
from benchmarks.model.support.transformer_family import TransformerLM
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.models.spiking.inference import Runtime, score_documents
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.units import nats_to_bits

BPB = "bits per byte"
VALIDATION_STRIDE = 3
"""Every third validation chapter is enough to compare two runs."""

Result = dict[str, Any]
Job = TypeVar("Job")
Outcome = TypeVar("Outcome")


@dataclass(frozen=True)
class Lab:
    """Trains recipes on the books, and caches their results in `benchmarks/results/ladder`.

    Attributes:
        folder: Where the trained models are kept.
        num_jobs: How many runs train at a time.
        rerun: Which cached results to measure again.
    """

    books: Books
    folder: Path
    num_jobs: int = 1
    rerun: Rerun = None

    def measure(self, recipe: Recipe) -> Result:
        """Return how much the model has trained, and its loss `valid` in bits per byte. A timed run also has `test`."""
        train_and_score = partial(self._train_and_score, recipe)
        return load_or_measure("ladder", recipe.name, recipe.to_dict(), train_and_score, rerun=self.rerun)

    def validate(self, recipe: Recipe) -> float:
        loss: float = self.measure(recipe)["valid"]
        return loss

    def map(self, work: Callable[[Job], Outcome], jobs: Sequence[Job]) -> list[Outcome]:
        """Return `work(job)` for each job. The jobs start in order, so list the longest first."""
        if self.num_jobs == 1:
            return [work(job) for job in jobs]
        with ProcessPoolExecutor(self.num_jobs, multiprocessing.get_context("spawn"), prepare_process) as pool:
            replies = list(pool.map(partial(_work_in_child, work), jobs))
        for _, commits in replies:
            run_commits.update(commits)
        return [outcome for outcome, _ in replies]

    def find_model(self, recipe: Recipe) -> Path:
        """Return the file of a measured run. Exit if only its result has been kept, as in a fresh clone."""
        path = self._get_path(recipe)
        if not path.exists():
            raise SystemExit(f"There is no model {path}. Add `--rerun {recipe.name}` to train it again.")
        return path

    def _get_path(self, recipe: Recipe) -> Path:
        return self.folder / f"{recipe.name}.safetensors"

    def _train_and_score(self, recipe: Recipe) -> Result:
        model, totals = train(recipe, ConcatenatedText(self.books.read("train")))
        result: Result = totals._asdict()
        result["num_parameters"] = sum(values.numel() for values in model.parameters())
        result["valid"] = _score(recipe, model, self.books.read("valid")[::VALIDATION_STRIDE])
        if recipe.cpu_s:
            assert not isinstance(model, HybridLM)
            result["test"] = _score(recipe, model, self.books.read("test"))
            if isinstance(model, SpikingLM):
                result["firing"] = _measure_firing(model, self.books.read("test")[0])
            self.folder.mkdir(parents=True, exist_ok=True)
            model.save_pretrained(self._get_path(recipe))
        return result


def _work_in_child(work: Callable[[Job], Outcome], job: Job) -> tuple[Outcome, set[str]]:
    """Also return the commits of the job's runs, which the parent's report must name."""
    return work(job), run_commits


def _score(recipe: Recipe, model: SpikingLM | TransformerLM | HybridLM, documents: list[bytes]) -> float:
    if isinstance(model, SpikingLM):
        score = score_documents(Runtime(model.to_weights()), documents)
    elif isinstance(model, HybridLM) and model.config.carries_state:  # Half of this window holds any document.
        score = score_in_windows(model, documents, window=2 * max(map(len, documents)))
    else:
        with torch.compiler.set_stance("force_eager"):  # Each length of a window would be compiled again.
            score = score_in_windows(model, documents, recipe.train.seq_len)
    return round(nats_to_bits(score.total_nats / score.num_bytes), 4)


def _measure_firing(model: SpikingLM, document: bytes) -> float:
    """Return the fraction of all neurons that fire per token."""
    session = Runtime(model.to_weights()).new_session()
    session.feed(model.config.tokenizer.encode(document))
    sizes = model.config.layout.populations
    return round(sum(sizes[name] * rate for name, rate in session.rates().items()) / sum(sizes.values()), 4)


def prepare_process() -> None:
    """Set up this process to train on one thread, at full speed."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # Attention can produce subnormal numbers, on which some CPUs are very slow.
    keep_freed_memory()
