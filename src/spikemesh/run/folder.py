"""A node's folder: what a run is to the person who takes part in it.

genesis.msgpack     the run's immutable description; its hash is the run's id
identity.key        this volunteer's secret key
identity-*.signed   what that key has signed, by its id; a key without it signs no more
identity-*.key      earlier keys, which no node uses
node.sqlite blobs/  the store
author/             what trains here: its own state, per published round
peers.json          where other nodes were last seen
pause.json          that it is told to train no more for now; not there while it may
settings.toml       what the volunteer said once; for people to read and change
text.json           how the text began that was trained on last, by which it is known again
ticket              what others join with, while the node runs
status.json         the node's statistics, twice a second
events.jsonl        what happened to the node, 8 MB; as much of what was before in events.older.jsonl
model.safetensors   the merged model, renewed every minute and at the end
"""

from __future__ import annotations

import contextlib
import shutil
import time
from itertools import takewhile
from pathlib import Path

import msgspec

from spikemesh.codec import compute_run_id, decode_genesis, encode_genesis
from spikemesh.crdt import Genesis
from spikemesh.errors import InvalidData, StoreCorrupt, TicketError, UnsupportedFormat
from spikemesh.files import write_file_atomic
from spikemesh.files.lock import is_locked
from spikemesh.files.os_errors import os_errors
from spikemesh.node import NodeStatistics
from spikemesh.run.config.node_config import NodeConfig, read_node_config, write_node_config
from spikemesh.run.config.parsing import quote_path, suggest_run_folder
from spikemesh.run.dataset import DatasetFingerprint
from spikemesh.run.monitor.status import FILE_NAME as STATUS
from spikemesh.run.monitor.status import read_statistics, write_statistics
from spikemesh.run.pause import Pause, read_pause, write_pause
from spikemesh.transport import PeerAddress


class _StoredPeer(msgspec.Struct, frozen=True):
    id: str
    addresses: tuple[str, ...]
    relay_url: str | None = None


class RunFolder:
    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def open_existing(cls, path: Path) -> RunFolder:
        """`TicketError` unless `path` is a node's folder, of a run that this version takes part in."""
        folder = cls(path)
        if not path.exists():
            raise TicketError(
                f"there is no folder {path}{suggest_run_folder(path)}. Make a run there with `spikemesh init {quote_path(path)}`."
            )
        if not folder.has_genesis:
            raise TicketError(
                f"{path} is not a run's folder: it has no genesis.msgpack. Make a run with "
                f"`spikemesh init {quote_path(path)}`, or join one with the ticket that a volunteer gave you."
            )
        with contextlib.suppress(StoreCorrupt):  # whoever needs a damaged one says so
            folder.read_genesis()
        return folder

    def require_new(self) -> None:
        """`TicketError` if there is a run in the folder already."""
        if self.has_genesis:
            raise TicketError(
                f"{self.path} already holds a run. Start its node with `spikemesh join {quote_path(self.path)}`, or choose "
                "another folder."
            )

    @property
    def genesis_path(self) -> Path:
        return self.path / "genesis.msgpack"

    @property
    def model_path(self) -> Path:
        return self.path / "model.safetensors"

    @property
    def ticket_path(self) -> Path:
        return self.path / "ticket"

    @property
    def status_path(self) -> Path:
        return self.path / STATUS

    @property
    def has_genesis(self) -> bool:
        return self.genesis_path.is_file()

    @property
    def is_running(self) -> bool:
        """Whether a node, or another program that needs the folder for itself, runs here now."""
        return is_locked(self.path)

    def read_genesis(self) -> Genesis:
        """`TicketError` if another version has made it, `StoreCorrupt` if it is damaged."""
        with os_errors("reading", self.genesis_path):
            data = self.genesis_path.read_bytes()
        try:
            return decode_genesis(data)
        except UnsupportedFormat as error:
            raise TicketError(f"{self.path}: {error}") from error
        except InvalidData as error:
            raise StoreCorrupt(
                f"{self.genesis_path} is damaged ({error}). Join again with a ticket in a new folder."
            ) from error

    def write_genesis(self, genesis: Genesis) -> None:
        write_file_atomic(self.genesis_path, encode_genesis(genesis))

    def read_run_id(self) -> bytes:
        return compute_run_id(self.read_genesis())

    def read_peers(self) -> tuple[PeerAddress, ...]:
        """Where others were last seen. Only hints, so a damaged file is no peers."""
        with contextlib.suppress(OSError, msgspec.DecodeError, ValueError):
            stored = msgspec.json.decode((self.path / "peers.json").read_bytes(), type=list[_StoredPeer])
            return tuple(
                PeerAddress(id=bytes.fromhex(peer.id), addresses=peer.addresses, relay_url=peer.relay_url)
                for peer in stored
            )
        return ()

    def write_peers(self, peers: tuple[PeerAddress, ...]) -> None:
        stored = [_StoredPeer(peer.id.hex(), peer.addresses, peer.relay_url) for peer in peers]
        write_file_atomic(self.path / "peers.json", msgspec.json.encode(stored))

    def read_config(self) -> NodeConfig:
        """What was said to this node. `StoreError` if somebody wrote what cannot be."""
        return read_node_config(self.path)

    def write_config(self, config: NodeConfig) -> None:
        write_node_config(self.path, config)

    def read_pause(self) -> Pause | None:
        """What the node was told that it is to train no more for now; None if it may."""
        return read_pause(self.path, time.time())

    def write_pause(self, pause: Pause | None) -> None:
        write_pause(self.path, pause)

    def read_fingerprint(self) -> DatasetFingerprint | None:
        """What was trained on last; None for nothing, or where that is damaged."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode((self.path / "text.json").read_bytes(), type=DatasetFingerprint)
        return None

    def write_fingerprint(self, fingerprint: DatasetFingerprint) -> None:
        write_file_atomic(self.path / "text.json", msgspec.json.encode(fingerprint))

    def read_port(self) -> int:
        """The port that this node had the last time, which others remember; 0 for none."""
        with contextlib.suppress(OSError, ValueError):
            last = int((self.path / "port").read_text())
            return last if 0 < last < 1 << 16 else 0
        return 0

    def write_port(self, address: PeerAddress) -> None:
        port = address.addresses[0].rpartition(":")[2]
        write_file_atomic(self.path / "port", port.encode())

    def read_statistics(self) -> NodeStatistics | None:
        """The last statistics that the node wrote here; None before it ran."""
        return read_statistics(self.path)

    def write_statistics(self, statistics: NodeStatistics) -> None:
        write_statistics(self.path, statistics)


class FolderCleanup:
    """Of looking for a run, in a folder that was empty or not there. It is so again after it if none was found."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._new_folders = [*takewhile(lambda path: not path.exists(), (folder.path, *folder.path.parents))]
        self._was_empty = bool(self._new_folders) or not any(folder.path.iterdir())

    def __enter__(self) -> None: ...

    def __exit__(self, *error: object) -> None:
        if self._was_empty and not self._folder.has_genesis:
            with contextlib.suppress(OSError):
                for path in self._folder.path.iterdir():
                    shutil.rmtree(path) if path.is_dir() else path.unlink()
                for folder in self._new_folders:
                    folder.rmdir()
