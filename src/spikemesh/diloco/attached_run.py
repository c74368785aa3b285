"""Start a new run from the weights of a run that trains through `spikemesh.attach`. This does not need torch.

This is `spikemesh init NEW --from OLD` for such a run. The old run's merged weights and buffers become the new run's
initial ones. The source may also be a restore point of that run.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from spikemesh.diloco.attached_model import list_initial_extras, pack_initial_buffers
from spikemesh.diloco.model_functions import ATTACHED
from spikemesh.run.costs.capacity import check_initial_weights_fit
from spikemesh.run.create import MODEL_FIELDS, read_inherited_options, write_run_folder
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors, read_merged_weights
from spikemesh.run.restore.points import get_run_folder
from spikemesh.swarm.codec import write_tensors
from spikemesh.swarm.store import Store
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder
from spikemesh.utils.files.os_errors import os_errors


def is_attached_source(source: Path) -> bool:
    """Return whether `source` is the folder or a restore point of a run that trains through `spikemesh.attach`."""
    folder = RunFolder(get_run_folder(source))
    return folder.has_genesis and folder.read_genesis().architecture == ATTACHED


def continue_attached_run(folder: RunFolder, source: Path, *, name: str, node_options: Mapping[str, object]) -> None:
    """Create a run in `folder` that starts from the weights of an attached run, and has its settings.

    This does not need the model's code. The training script then attaches to `folder` as it did to the old one.

    Args:
        source: The old run's folder, or one of its restore points.
        node_options: Options that replace those of the old node.
    """
    folder.require_new()
    old_folder = RunFolder(get_run_folder(source))
    genesis = old_folder.read_genesis()
    check_initial_weights_fit(folder.path, genesis.num_coordinates)
    options = {**read_inherited_options(source), **node_options}
    merged = read_merged_weights(source)
    tensors = read_initial_tensors(old_folder.path, genesis, list_initial_extras(genesis))
    tensors |= pack_initial_buffers(merged.buffers.arrays)
    tensors[INITIAL_WEIGHTS_KEY] = merged.theta

    def store_weights(store: Store) -> bytes:
        _copy_local_tensors(old_folder, folder)
        return store.blobs.put(write_tensors(tensors))

    description = {field: getattr(genesis, field) for field in MODEL_FIELDS}
    write_run_folder(folder, name, description, store_weights, options, public=False)


def _copy_local_tensors(old: RunFolder, new: RunFolder) -> None:
    """Copy what only the worker has: its step count, and the tensors that nodes do not share."""
    for old_path, new_path in ((old.progress_path, new.progress_path), (old.frozen_path, new.frozen_path)):
        if old_path.exists():
            with os_errors("copying", old_path):
                make_folder(new_path.parent)
                write_file_atomic(new_path, old_path.read_bytes())
