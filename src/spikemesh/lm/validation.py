"""Score a model on its run's validation set, without torch. Sealers do this for the validation curve.

`spikemesh eval` scores the same documents with the same function, so that anybody can check a sealer's result.
"""

from __future__ import annotations

from spikemesh.errors import DataError
from spikemesh.lm.dataset import read_run_dataset, read_validation_set
from spikemesh.lm.loading import read_model_config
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


def make_scorer(genesis: Genesis, folder: RunFolder) -> Score:
    """Return the function with which the sealer in `folder` scores the merged weights of a run."""

    def score(weights: Vector, progress: Progress) -> float:
        from spikemesh.lm.inference import Runtime, score_documents
        from spikemesh.lm.model.runtime_file import map_flat_weights

        documents = load_validation_set(genesis, folder)
        runtime = Runtime(map_flat_weights(read_model_config(genesis), weights, folder.path, progress))
        progress.begin("scoring", sum(map(len, documents)))
        total = score_documents(runtime, documents, progress)
        return total.total_nats / total.num_bytes

    return score
