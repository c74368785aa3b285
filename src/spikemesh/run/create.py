"""Write the folder of a new run's first node, given a description of the model and its initial weights.

Both `create` and `attach` end here. The run's genesis holds that description, the hash of the weights, and the public
keys of the admin, the first node and the default invite.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from spikemesh.run.config.node_config import NodeConfig, get_changed_options
from spikemesh.run.folder import FolderCleanup, RunFolder
from spikemesh.run.keys import save_admin_key
from spikemesh.run.recover.backup_file import Backup, write_backup_file
from spikemesh.run.restore.points import get_run_folder
from spikemesh.run.startup import open_bucket
from spikemesh.swarm.codec import compute_run_id
from spikemesh.swarm.crdt import DEFAULT_INVITE, Genesis
from spikemesh.swarm.crdt.guest_list import AdmissionRules
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.store import Store
from spikemesh.utils.files import write_file_atomic

OPEN_DOOR = AdmissionRules(is_open=True)

ADMIN_KEEP_GB = 16.0
"""The disk budget of the founder's node. It exceeds the default, because it limits how far a rollback can reach."""

MODEL_FIELDS = (
    "architecture",
    "model",
    "model_files",
    "reference_losses",
    "train",
    "outer",
    "tensors",
    "buffers",
    "local_tensors",
    "fixed_point_exponent",
)
"""The fields of a genesis that describe the model and its training."""


def write_run_folder(
    folder: RunFolder,
    name: str,
    description: Mapping[str, Any],
    store_weights: Callable[[Store], bytes],
    node_options: Mapping[str, object],
    *,
    public: bool,
    files: Mapping[str, bytes] = {},
) -> None:
    """Write the keys, their backup, the weights, the options and the genesis, and upload the run to its buckets.

    A folder counts as a complete run once it has a genesis, so the genesis is written last.

    Args:
        description: The fields of the genesis that describe the model and its training.
        store_weights: Stores the initial weights and returns their hash.
        files: The contents of further files for the folder, by name.
    """
    config = NodeConfig().with_options({"keep-gb": ADMIN_KEEP_GB, **node_options})
    admin = Identity.generate()
    invite = admin.derive_invite(DEFAULT_INVITE)
    with FolderCleanup(folder), Store.open(folder.path) as store, contextlib.ExitStack() as undo:
        folder.require_new()  # Another process may have created a run here before this one got the lock.
        undo.callback(save_admin_key(admin).unlink)  # The key is outside the folder, so `FolderCleanup` misses it.
        identity = Identity.load_or_create(folder.path)
        folder.write_invite(invite)
        init_hash = store_weights(store)
        genesis = Genesis(
            name=name,
            admin=admin.id,
            founder=identity.id,
            default_invite=invite.id,
            is_public=public,
            init_hash=init_hash,
            init_bytes=store.blobs.size(init_hash),
            **description,
        )
        backup = Backup(admin=admin, identity=identity, genesis=genesis, config=config, files=files)
        undo.callback(write_backup_file(backup).unlink)
        if config.bucket:
            with ThreadPoolExecutor(1) as thread:  # In a notebook, this thread already has an event loop.
                thread.submit(asyncio.run, _upload_to_buckets(store, genesis, config.bucket)).result()
        for file_name, data in files.items():
            write_file_atomic(folder.path / file_name, data, private=True)
        folder.write_config(config)
        folder.write_genesis(genesis)
        undo.pop_all()


def read_inherited_options(source: Path) -> dict[str, object]:
    """Return the options that a new run takes from a run's folder or a restore point. A model file has none.

    The buckets are left out, because they do not hold the new run. So is the seed, with which the new run would read
    the old run's batches again, and the folder for TensorBoard, in which the curves of both would mix.
    """
    folder = RunFolder(get_run_folder(source))
    if not folder.has_genesis:
        return {}
    options = get_changed_options(folder.read_config())
    options.pop("bucket", None)
    options.pop("seed", None)
    options.pop("tensorboard", None)
    return options


async def _upload_to_buckets(store: Store, genesis: Genesis, urls: Sequence[str]) -> None:
    for url in urls:
        await open_bucket(url, compute_run_id(genesis)).initialize_run(
            genesis, lambda: asyncio.to_thread(store.blobs.get, genesis.init_hash)
        )
