"""Read and write the files in a node's folder.

The folder contains:

genesis.msgpack     The run's immutable definition. The hash of this file is the run's ID.
config.toml         The node's saved options, which users may edit.
identity.key        The node's secret signing key.
identity.pub        Its public key, by which damage to the secret key is noticed.
identity-*.key      Keys that have been replaced.
invite.key          The secret invite that makes the node a member.
state blobs/        All nodes' weight updates, and the sum of these updates (see `spikemesh.swarm.store`).
restore-points/     Older merged models (see `spikemesh.run.restore`).
optimizer/          The local training state, saved each time the node publishes an update.
local/              The step count and the unshared tensors of a model that is trained with `spikemesh.attach`.
best_loss           The merged model's lowest loss on this worker's held-out data.
dataset.json        Identifies the node's own dataset, if it has one (see `spikemesh.lm.worker_data`).
position.json       How far the node has read its dataset.
data-cache/         The text of the pieces of the dataset that the node is reading. It may be deleted between starts.
screening-text      A piece of a remote dataset, on which an aggregator can screen after a restart during an outage.
validation.msgpack  The text of the run's validation set, if its dataset is not public and this node has created it.
peers.json          The last known addresses of other nodes, members first, and their proofs of membership.
origin.json         The ticket with which the node has joined a public run, and the URL that has the current one.
ticket-relays       The relays that the node's last ticket has named. They apply unless `config.toml` names any.
port                The port that the node last listened on.
accepted-costs      The admin's decisions whose costs the user has accepted (see `consent`).
traffic.json        The node's traffic in each month (see `costs.traffic`).
site*               The options, wheels, history and uploads of a public run's site (see `spikemesh.ui.site`).
backup/             Second copies of the small files above, except for config.toml and identity.key (see `backups`).
corrupt/            Damaged files. Nothing reads or deletes them.
damaged/            Earlier copies of `state` and `blobs/` that were damaged (see `restore.set_aside`).
catching-up         Exists until the node has regained what it had in the last of these copies.
recovering          Exists until the user has accepted what `spikemesh recover` has downloaded.
pause.json          Exists while the user has paused training.
ticket              The secret string with which others join the run through this node. Exists while the node runs.
commands/           Requests from commands such as `spikemesh admin ban` to the running node, and its replies.
.stop/              Locked while `spikemesh stop` waits for the node to end.
scores/             The results of `spikemesh eval --tasks`, by the model's digest.
answering/          Locked while the model writes text for the dashboard or the public page.
status.json         The node's statistics, updated twice a second.
events.jsonl        The event log, rotated to events.older.jsonl at 8 MiB.
curves.jsonl        The losses and other metrics of training, by the run's tokens.
trial*              The options with which `spikemesh train` has created the run.
wandb/              The files of Weights & Biases, if the node logs to it.
metrics.jsonl       Samples of the statistics over time. This file and the next two are only for the dashboard.
members.json        The run's members and their updates.
model_sample.json   Text from the merged model, with its spikes.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from itertools import takewhile
from pathlib import Path

import msgspec

from spikemesh.errors import (
    InvalidData,
    SpikemeshError,
    StoreBusy,
    StoreCorrupt,
    StoreError,
    TicketError,
    UnsupportedFormat,
)
from spikemesh.run.backups import read_backup, read_with_backup, write_with_backup
from spikemesh.run.config.node_config import FILE_NAME as CONFIG
from spikemesh.run.config.node_config import NodeConfig, read_node_config, write_node_config
from spikemesh.run.config.parsing import suggest_run_folder
from spikemesh.run.monitor.statistics import STATUS_NAME, NodeStatistics, read_statistics, write_statistics
from spikemesh.run.pause import Pause, read_pause, write_pause
from spikemesh.swarm.codec import compute_run_id, decode_genesis, decode_ticket, encode_genesis
from spikemesh.swarm.crdt import Genesis, Proof
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.transport import PeerAddress
from spikemesh.utils.addresses import check_relay
from spikemesh.utils.files.lock import is_locked
from spikemesh.utils.files.os_errors import check_can_make_folder, os_errors
from spikemesh.utils.system.files import read_file
from spikemesh.utils.units import quote_path

RESTORE_GENESIS = "To restore it, copy it from any other node of the run, or join with a ticket in this folder."

GENESIS = "genesis.msgpack"
NODE_ID = "identity.pub"
INVITE = "invite.key"
DATASET = "dataset.json"
POSITION = "position.json"
DATA_CACHE = "data-cache"
SCREENING_TEXT = "screening-text"
OPTIMIZER = "optimizer"
VALIDATION = "validation.msgpack"
PEERS = "peers.json"
ORIGIN = "origin.json"
TICKET_RELAYS = "ticket-relays"
PORT = "port"
ACCEPTED = "accepted-costs"
TRAFFIC = "traffic.json"
DAMAGED = "damaged"
ANSWERING = "answering"


class _StoredPeer(msgspec.Struct, frozen=True):
    id: str
    addresses: tuple[str, ...]
    relay_url: str | None = None
    proof: Proof | None = None


class Origin(msgspec.Struct, frozen=True):
    """The ticket with which a node has joined a public run, without its invite and buckets, and its URL if any."""

    ticket: str
    ticket_url: str = ""
    link_secret: str = ""
    """Set if that was a personal link."""

    @property
    def run_id(self) -> bytes:
        return decode_ticket(self.ticket).run_id


class RunFolder:
    """The folder that holds one node's state. Creating this object does not touch the disk."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def open_existing(cls, path: Path) -> RunFolder:
        """Return the folder at `path`. Raise `TicketError` unless it holds a run in a supported format."""
        folder = cls(path)
        folder._refuse_while_recovering()
        if not folder.has_genesis:
            folder._refuse_lost_genesis()
            if folder.read_origin() is not None:
                hint = f"Start it again with `spikemesh join {quote_path(path)}`."
                if folder.is_running:
                    hint = "It is waiting for an aggregator to come online, and then continues by itself."
                raise TicketError(f"the node in {path} has not received its run yet.", hint=hint)
            problem = f"{path} has no genesis.msgpack" if path.exists() else f"there is no folder {path}"
            raise TicketError(
                f"{problem}{suggest_run_folder(path)}.",
                hint="Pass a run's folder, create a run with `spikemesh init NEW_FOLDER`, join one with "
                "`spikemesh join TICKET --folder NEW_FOLDER`, or call `spikemesh.attach` in a training script.",
            )
        with contextlib.suppress(StoreCorrupt):  # Damage is reported later, by the code that needs the genesis.
            folder.read_genesis()
        return folder

    def require_new(self) -> None:
        """Raise `TicketError` unless a run can be created here without overwriting anything."""
        if self.has_genesis or self.read_origin() is not None:
            raise TicketError(
                f"{self.path} already holds a run.",
                hint=f"Start its node with `spikemesh join {quote_path(self.path)}`, or choose another folder.",
            )
        self._refuse_foreign_files()
        self._refuse_lost_genesis()
        check_can_make_folder(self.path)

    def require_joinable(self, run_id: bytes) -> None:
        """Raise `TicketError` unless the folder is new or empty, or belongs to the run `run_id`."""
        self._refuse_while_recovering()
        if self.has_genesis:
            own_id: str | None = self.read_run_id().hex()
        elif (origin := self.read_origin()) is not None:
            own_id = origin.run_id.hex()
        else:
            self._refuse_foreign_files()
            own_id = stats.run_id if (stats := self.read_statistics()) else None
        if own_id not in (None, run_id.hex()):
            raise TicketError(
                f"{self.path} holds a different run than the ticket's.", hint="Choose another folder (--folder)."
            )

    def _refuse_foreign_files(self) -> None:
        """Refuse a folder whose files a node could overwrite. One with a lock file has been used by a node before."""
        if self.path.is_file():
            raise TicketError(f"{self.path} is a file. If it contains a ticket, pass its text. If not, pass a folder.")
        with os_errors("reading", self.path):
            names = sorted(path.name for path in self.path.iterdir()) if os.path.lexists(self.path) else []
        foreign = [name for name in names if not name.startswith(".") and name != "lost+found"]
        if foreign and "lock" not in names:
            raise TicketError(
                f"{self.path.absolute()} contains other files, such as {foreign[0]}, and no run. Choose a new or empty "
                "folder."
            )

    def _refuse_while_recovering(self) -> None:
        if self.is_recovering:
            raise TicketError(
                f"the run in {self.path} has not been recovered completely.",
                hint=f"Finish that with `spikemesh recover BACKUP {quote_path(self.path)}`.",
            )

    def _refuse_lost_genesis(self) -> None:
        if self.read_statistics() is not None:
            raise TicketError(f"a node has run in {self.path}, but {self.genesis_path} is missing. {RESTORE_GENESIS}")

    @property
    def genesis_path(self) -> Path:
        return self.path / GENESIS

    @property
    def ticket_path(self) -> Path:
        return self.path / "ticket"

    @property
    def invite_path(self) -> Path:
        return self.path / INVITE

    @property
    def commands_path(self) -> Path:
        return self.path / "commands"

    @property
    def progress_path(self) -> Path:
        return self.path / "local" / "progress"

    @property
    def frozen_path(self) -> Path:
        return self.path / "local" / "frozen.safetensors"

    @property
    def status_path(self) -> Path:
        return self.path / STATUS_NAME

    @property
    def catching_up_path(self) -> Path:
        return self.path / "catching-up"

    @property
    def is_catching_up(self) -> bool:
        """Whether the node has set a damaged state aside, and has not regained its model yet."""
        return self.catching_up_path.exists()

    @property
    def recovering_path(self) -> Path:
        return self.path / "recovering"

    @property
    def is_recovering(self) -> bool:
        return os.path.lexists(self.recovering_path)

    @property
    def has_genesis(self) -> bool:
        return self.genesis_path.is_file() or read_backup(self.genesis_path) is not None

    @property
    def is_running(self) -> bool:
        """Whether a node, or another command that needs exclusive access, holds the folder's lock."""
        return is_locked(self.path)

    def read_genesis(self) -> Genesis:
        """Read the genesis. Raise `TicketError` for an unsupported format and `StoreCorrupt` for damage."""
        with os_errors("reading", self.genesis_path):
            data = read_backup(self.genesis_path) or read_file(self.genesis_path)
        try:
            return decode_genesis(data)
        except UnsupportedFormat as error:
            raise TicketError(f"{self.path}: {error.problem}", hint=error.hint) from error
        except InvalidData as error:
            raise StoreCorrupt(f"{self.genesis_path} is damaged ({error}). Delete it. {RESTORE_GENESIS}") from error

    def write_genesis(self, genesis: Genesis) -> None:
        write_with_backup(self.genesis_path, encode_genesis(genesis))

    def read_run_id(self) -> bytes:
        return compute_run_id(self.read_genesis())

    def read_node_id(self) -> bytes | None:
        """Return the public key that the node last started with, or None if it has never started."""
        return read_with_backup(self.path / NODE_ID)

    def write_node_id(self, node_id: bytes) -> None:
        write_with_backup(self.path / NODE_ID, node_id)

    def read_invite(self) -> Identity | None:
        """Return the node's invite, if it has one. Raise `StoreCorrupt` if both copies are damaged."""
        secret = read_backup(self.invite_path)
        return Identity.load(self.invite_path) if secret is None else Identity(secret)

    def write_invite(self, invite: Identity) -> None:
        write_with_backup(self.invite_path, invite.secret)

    def read_origin(self) -> Origin | None:
        """Return how the node has joined a public run. Any ticket replaces it, so a damaged file counts as none."""
        with contextlib.suppress(StoreError, TicketError, msgspec.DecodeError, ValueError):
            origin = msgspec.json.decode(read_with_backup(self.path / ORIGIN) or b"", type=Origin)
            decode_ticket(origin.ticket)
            return origin
        return None

    def write_origin(self, origin: Origin) -> None:
        write_with_backup(self.path / ORIGIN, msgspec.json.encode(origin))

    def read_ticket_relays(self) -> str:
        """Return the relays of the node's last ticket, in the form of the option `relay`. The default is ""."""
        data = read_with_backup(self.path / TICKET_RELAYS)
        try:
            return check_relay(data.decode()) if data else ""
        except ValueError:  # Both copies are damaged, which must not turn on the public relays.
            return "none"

    def write_ticket_relays(self, relays: str) -> None:
        if relays != self.read_ticket_relays():
            write_with_backup(self.path / TICKET_RELAYS, relays.encode())

    def read_peers(self) -> tuple[PeerAddress, ...]:
        """Return the last known peer addresses. They are not essential, so a damaged file counts as empty."""
        with contextlib.suppress(StoreError, msgspec.DecodeError, ValueError):
            stored = msgspec.json.decode(read_with_backup(self.path / PEERS) or b"", type=list[_StoredPeer])
            return tuple(
                PeerAddress(id=bytes.fromhex(peer.id), addresses=peer.addresses, relay_url=peer.relay_url)
                for peer in stored
            )
        return ()

    def read_peer_proofs(self) -> dict[bytes, Proof]:
        """Return the proofs of membership that the peers of `read_peers` have shown, by key."""
        with contextlib.suppress(StoreError, msgspec.DecodeError, ValueError):
            stored = msgspec.json.decode(read_with_backup(self.path / PEERS) or b"", type=list[_StoredPeer])
            return {bytes.fromhex(peer.id): peer.proof for peer in stored if peer.proof is not None}
        return {}

    def write_peers(self, peers: tuple[PeerAddress, ...], proofs: Mapping[bytes, Proof] | None = None) -> None:
        proofs = proofs or {}
        stored = [_StoredPeer(peer.id.hex(), peer.addresses, peer.relay_url, proofs.get(peer.id)) for peer in peers]
        write_with_backup(self.path / PEERS, msgspec.json.encode(stored))

    def read_config(self, is_needed: Callable[[str], bool] = lambda name: True) -> NodeConfig:
        """Return the saved options, as `read_node_config` does. Raise `StoreError` if they are invalid or lost."""
        path = self.path / CONFIG
        # Falling back on the defaults could lower a disk budget, and so delete data, or turn on the public relays.
        if self.read_node_id() is not None and not path.exists():
            raise StoreError(f"{path} is missing.", hint="Put it back, or create it empty to use the default options.")
        return read_node_config(self.path, is_needed)

    def write_config(self, config: NodeConfig) -> None:
        write_node_config(self.path, config)

    def read_pause(self) -> Pause | None:
        """Return the requested pause that is in effect now, or None."""
        return read_pause(self.path, time.time())

    def write_pause(self, pause: Pause | None) -> None:
        write_pause(self.path, pause)

    def read_port(self) -> int:
        """Return the node's last port, or 0 if unknown. If the node listens on that port again, peers can reconnect."""
        with contextlib.suppress(StoreError, ValueError):
            last = int(read_with_backup(self.path / PORT) or b"")
            return last if 0 < last < 1 << 16 else 0
        return 0

    def write_port(self, address: PeerAddress) -> None:
        port = address.addresses[0].rpartition(":")[2]
        write_with_backup(self.path / PORT, port.encode())

    def read_statistics(self) -> NodeStatistics | None:
        """Return the node's latest statistics, or None if it has never run."""
        return read_statistics(self.path)

    def write_statistics(self, statistics: NodeStatistics) -> None:
        write_statistics(self.path, statistics)


@contextlib.contextmanager
def explain_foreign_records(folder: Path) -> Iterator[None]:
    """Blame the genesis if stored records do not decode. They have checksums, so the genesis must have changed."""
    try:
        yield
    except UnsupportedFormat:
        raise
    except InvalidData as error:
        path = RunFolder(folder).genesis_path
        raise StoreCorrupt(f"{path} does not match the node's data ({error}). Delete it. {RESTORE_GENESIS}") from error


class FolderCleanup:
    """A context manager that undoes a failed attempt to create or join a run.

    The attempt has failed if the folder has no genesis when the block ends. Everything that the attempt created is then
    deleted. Nothing is deleted from a folder that already had files when this object was created. A node that is only
    stopped while it waits for a public run also keeps its folder, so that it can start again without the ticket.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._new_folders = [*takewhile(lambda path: not path.exists(), (folder.path, *folder.path.parents))]
        self._was_empty = bool(self._new_folders) or not any(folder.path.iterdir())

    def __enter__(self) -> None: ...

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        has_failed = isinstance(error, SpikemeshError | OSError | ValueError)
        if not has_failed and self._folder.read_origin() is not None:
            return
        # If the folder is busy, its files belong to another process that was started at the same time.
        if not self._folder.has_genesis and not isinstance(error, StoreBusy):
            self.undo()

    def undo(self) -> None:
        """Delete everything that the attempt has created, even a complete run."""
        if self._was_empty:
            with contextlib.suppress(OSError):
                for path in self._folder.path.iterdir():
                    with contextlib.suppress(FileNotFoundError):  # `spikemesh stop` may be deleting its request.
                        shutil.rmtree(path) if path.is_dir() else path.unlink()
                for folder in self._new_folders:
                    folder.rmdir()


def advise_download(folder: Path) -> str:
    """Return the hint for a folder that lacks data which other nodes have."""
    return f"Download what is missing with `spikemesh join TICKET --folder {quote_path(folder)}`."
