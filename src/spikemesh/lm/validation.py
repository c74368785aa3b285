"""Score a model on its run's validation set. Sealers do this for the validation curve.

`spikemesh eval` scores the same documents with the same function, so that anybody can check a sealer's result.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache

from spikemesh.errors import DataError
from spikemesh.lm.dataset import read_run_dataset, read_validation_set
from spikemesh.lm.presets import Preset, read_preset
from spikemesh.lm.reference import check_reference
from spikemesh.run.folder import VALIDATION, RunFolder
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.roles.scorer import Score
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.progress import Progress


def load_validation_set(genesis: Genesis, folder: RunFolder) -> list[bytes]:
    """Return the documents of the run's validation set. Raise `DataError` if `folder` does not have them."""
    documents = read_validation_set(genesis, folder)
    if not documents:
        if not read_run_dataset(genesis).validation_hash:
            raise DataError("this run has no validation set.")
        raise DataError(
            "the run's validation set is private, and this node has no copy of it.",
            hint=f"Ask the founder for the file {VALIDATION} from their folder, and put it in {folder.path}.",
        )
    return documents


def make_scorer(
    genesis: Genesis,
    folder: RunFolder,
    score_on_gpu: Callable[[Vector, Sequence[bytes], Progress], float | None] = lambda *_: None,
) -> Score:
    """Return the function with which the sealer in `folder` scores the merged weights of a run.

    Args:
        score_on_gpu: See `ScreeningModel`. Whenever it returns None, the CPU scores a new copy of the model.
    """

    @cache
    def read_checked_preset() -> Preset:
        preset = read_preset(genesis)
        check_reference(preset.family, genesis)
        return preset

    def score(weights: Vector, progress: Progress) -> float:
        documents = load_validation_set(genesis, folder)
        preset = read_checked_preset()
        progress.begin("scoring", sum(map(len, documents)))
        if (loss := score_on_gpu(weights, documents, progress)) is not None:
            return loss
        from spikemesh.lm.train.evaluation import load_on_cpu, score_documents

        model = load_on_cpu(preset.family, weights)
        return score_documents(model, documents, seq_len=preset.train.seq_len, progress=progress).nats_per_byte

    return score
