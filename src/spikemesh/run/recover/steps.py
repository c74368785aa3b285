"""The three steps of `spikemesh recover`: write the folder, download the run, and let the node act again.

Until the last step, the folder has a marker file. No other command accepts such a folder, and its node signs nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import FolderCleanup, RunFolder
from spikemesh.run.keys import load_identity, save_admin_key
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.recover.backup_file import Backup, write_backup_file
from spikemesh.run.recover.survey import Findings, survey
from spikemesh.run.startup import open_node
from spikemesh.run.target import check_own_address
from spikemesh.swarm.crdt import DEFAULT_INVITE
from spikemesh.swarm.events import Listener
from spikemesh.swarm.identity import KEY_FILE_NAME
from spikemesh.swarm.store import Store
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import remove_file


def write_folder(backup: Backup, folder: RunFolder, options: Mapping[str, object]) -> None:
    """Give this machine the admin key, and make `folder` that of the backup's node, with the marker file.

    The folder may be that node's already, as an old copy or after an interrupted recovery. It then keeps its records
    and its saved options, except for `options`.

    Raises:
        TicketError: If the folder holds anything else.
    """
    if _belongs_to_node(folder, backup):
        with folder_lock(folder.path, names_host=True):
            _begin_recovery(backup, folder, folder.read_config().with_options(options))
        return

    folder.require_new()
    config = backup.config.with_options(options)
    with FolderCleanup(folder), Store.open(folder.path):
        _begin_recovery(backup, folder, config)
        backup.identity.save(folder.path / KEY_FILE_NAME)
        folder.write_invite(backup.admin.derive_invite(DEFAULT_INVITE))
        for name, data in backup.files.items():
            write_file_atomic(folder.path / name, data, private=True)
        folder.write_genesis(backup.genesis)


def _belongs_to_node(folder: RunFolder, backup: Backup) -> bool:
    if not folder.has_genesis or folder.read_genesis() != backup.genesis:
        return False
    identity = load_identity(folder)
    return identity is not None and identity.id == backup.identity.id


def _begin_recovery(backup: Backup, folder: RunFolder, config: NodeConfig) -> None:
    # An option that cannot work must not be saved. This is likely, because the options come from another machine.
    check_own_address(config.bind)
    write_file_atomic(folder.recovering_path, b"")
    save_admin_key(backup.admin)
    write_backup_file(backup)
    folder.write_config(config)


async def download_run(
    folder: RunFolder,
    model: ModelFunctions,
    *,
    num_witnesses: int | None,
    report: Callable[[Findings], None],
    listeners: Sequence[Listener] = (),
) -> Findings:
    """Run the node until it has the run back. `survey` describes the arguments."""
    config = replace(folder.read_config(), train=False, duration="")
    opening = open_node(folder, config, model=model, contact=None, listeners=listeners, save_config=lambda *_: None)
    async with opening as session, asyncio.TaskGroup() as group:
        # The node's roles wait for `Node.bootstrap`, which is never called here.
        session.node.add_contacts(folder.read_peers(), folder.read_peer_proofs())
        running = group.create_task(session.node.run())
        try:
            findings = await survey(session.node, num_witnesses, report)
        finally:
            session.save_peers()
        running.cancel()
    return findings


def finish_recovery(folder: RunFolder) -> None:
    """Make the folder that of an ordinary node, which continues with what it has downloaded."""
    with os_errors("deleting", folder.recovering_path):
        remove_file(folder.recovering_path)
