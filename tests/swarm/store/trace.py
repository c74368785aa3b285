"""Parse the system call trace that `faults.c` writes, and simulate what a power cut would leave on disk.

Synced data always survives. Each 512-byte sector written since the last sync may or may not survive. Each directory
entry that changed since its folder was synced may have any of the values that it had since then. Real file systems
guarantee at least this much, and each shows some of these losses.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

SECTOR_BYTES = 512
SURVIVAL_PROBABILITIES = (0.0, 0.5, 1.0)
"""The probabilities that unsynced data survives. Each file and folder draws one, so that "all" and "nothing" are
common.
"""


@dataclass(frozen=True)
class Call:
    """One traced call. `at` is a write's offset or a truncation's length, and `end` is the next call's trace offset."""

    name: str
    path: str
    target: str
    at: int
    data: bytes
    end: int


def parse_calls(trace: bytes) -> Iterator[Call]:
    start = 0
    while start < len(trace):
        line_end = trace.index(b"\n", start)
        name, path, target, at, size = trace[start:line_end].decode().split(" ")
        start = line_end + 1 + int(size)
        yield Call(name, path, target, int(at), trace[line_end + 1 : start], start)


@dataclass
class File:
    synced: bytes = b""
    unsynced: list[Call] = field(default_factory=list)

    def content(self, rng: random.Random | None = None) -> bytes:
        """Return the bytes that a program would read or, with `rng`, the bytes that survive a power cut."""
        data = bytearray(self.synced)
        probability = 1.0 if rng is None else rng.choice(SURVIVAL_PROBABILITIES)
        for call in self.unsynced:
            if call.name == "truncate":
                if _survives(rng, probability):
                    del data[call.at :]
                    data.extend(bytes(call.at - len(data)))
                continue
            start = call.at
            end = call.at + len(call.data)
            while start < end:
                stop = min(end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
                if _survives(rng, probability):
                    data.extend(bytes(max(0, start - len(data))))
                    data[start:stop] = call.data[start - call.at : stop - call.at]
                start = stop
        return bytes(data)

    def sync(self) -> None:
        self.synced = self.content()
        self.unsynced = []

    def after_a_power_cut(self, rng: random.Random) -> File:
        return File(self.content(rng))


@dataclass
class Folder:
    entries: dict[str, File | Folder] = field(default_factory=dict)
    synced: dict[str, File | Folder] = field(default_factory=dict)
    unsynced: dict[str, list[File | Folder | None]] = field(default_factory=dict)
    """The successive values of each name since the last sync. None means that the name was removed."""

    @classmethod
    def read(cls, path: Path) -> Folder:
        """Load a real folder, and treat all of it as synced."""
        entries = {
            child.name: cls.read(child) if child.is_dir() else File(child.read_bytes()) for child in path.iterdir()
        }
        return cls(entries, dict(entries))

    def write(self, path: Path) -> None:
        """Create this folder's contents at `path`, which must not exist."""
        path.mkdir()
        for name, entry in self.entries.items():
            if isinstance(entry, Folder):
                entry.write(path / name)
            else:
                (path / name).write_bytes(entry.content())

    def is_equal(self, path: Path) -> bool:
        """Return whether the real folder at `path` has the same contents."""
        if {child.name for child in path.iterdir()} != self.entries.keys():
            return False
        return all(
            entry.is_equal(path / name) if isinstance(entry, Folder) else entry.content() == (path / name).read_bytes()
            for name, entry in self.entries.items()
        )

    def apply(self, call: Call, root: Path) -> None:
        """Apply a traced call to this folder, whose real path is `root`."""
        folder, name = self._locate(call.path, root)
        entry = folder.entries.get(name) if name else folder
        match call.name:
            case "write" | "truncate":
                assert isinstance(entry, File), f"{call.path} is not a file"
                entry.unsynced.append(call)
            case "sync":
                assert entry is not None, f"{call.path} does not exist"
                entry.sync()
            case "rename":
                target, new_name = self._locate(call.target, root)
                target.set(new_name, entry)
                folder.set(name, None)
            case "create" | "mkdir":
                folder.set(name, File() if call.name == "create" else Folder())
            case "unlink":
                folder.set(name, None)

    def set(self, name: str, entry: File | Folder | None) -> None:
        """Point `name` at `entry`, or remove the name if `entry` is None."""
        self.entries.pop(name, None)
        if entry is not None:
            self.entries[name] = entry
        self.unsynced.setdefault(name, []).append(entry)

    def sync(self) -> None:
        self.synced = dict(self.entries)
        self.unsynced = {}

    def after_a_power_cut(self, rng: random.Random) -> Folder:
        survivors = dict(self.synced)
        probability = rng.choice(SURVIVAL_PROBABILITIES)
        for name, changes in self.unsynced.items():
            for entry in changes:
                if not _survives(rng, probability):
                    break
                survivors.pop(name, None)
                if entry is not None:
                    survivors[name] = entry
        entries = {name: entry.after_a_power_cut(rng) for name, entry in survivors.items()}
        return Folder(entries, dict(entries))

    def _locate(self, path: str, root: Path) -> tuple[Folder, str]:
        """Return the parent folder and the name of `path`. For `root` itself, return this folder and ""."""
        *names, name = path.removeprefix(f"{root}").removeprefix("/").split("/")
        folder = self
        for part in names:
            inner = folder.entries[part]
            assert isinstance(inner, Folder), f"{path}: {part} is not a folder"
            folder = inner
        return folder, name


def _survives(rng: random.Random | None, probability: float) -> bool:
    return rng is None or rng.random() < probability
