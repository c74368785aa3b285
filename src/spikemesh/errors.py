"""The exceptions that spikemesh raises, checks for optional dependencies, and advice on changing the installation.

An error has its own class only if some caller handles it separately. Misuse of the Python API raises `ValueError`.

An error's `hint` says how to fix it, and may name a command or a flag. It is the last part of the error's message.

    SpikemeshError
    ├── InvalidData            untrusted bytes failed validation
    │   └── UnsupportedFormat  the data was written by another version of spikemesh
    ├── Divergence             repeating a checkpoint merge produced a different file
    ├── ModerationError        an admin's command cannot be carried out
    ├── DuplicateKey           another node signs with this node's key
    ├── UpdateWithheld         a worker's own update looks broken or harmful
    ├── NonFiniteGradient      training has diverged
    ├── MissingPackage         an optional dependency is not installed (also an ImportError)
    ├── InsufficientMemory     the model does not fit in the memory of this machine or its GPU
    ├── TicketError            a ticket or a run's folder is not usable
    │   └── ModelMismatch      the run trains another model
    ├── PublishFailed          the command that uploads a run's site has failed
    ├── DataError              a dataset cannot be read
    ├── CheckpointError        checkpoints are incompatible or missing
    ├── StoreError             a local file operation failed
    │   ├── StoreFull          the disk is full
    │   ├── StoreCorrupt       stored data is damaged
    │   │   └── StateDamaged   a node must download its copy of the run again
    │   ├── StoreBusy          another process is using the folder
    │   └── BlobMissing        this node lacks data, such as a delta, that was requested by hash
    └── TransportError         communication with a peer failed
        └── PeerUnreachable    the peer is unavailable for now
            ├── OtherProtocol  the peer uses another version of the protocol
            └── PeerRefused    the peer declined the request
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Mapping
from os import PathLike
from pathlib import Path

from spikemesh.installation import describe_upgrade, format_extras_command, iter_optional_requirements


class SpikemeshError(Exception):
    """Base class of all spikemesh errors. The message states what is wrong and what to do next.

    Attributes:
        problem: What is wrong.
        hint: How to fix it, in whole sentences. It is empty if `problem` says that already, or if nothing can be done.
    """

    def __init__(self, problem: str = "", *, hint: str = "") -> None:
        super().__init__(join_sentences(problem, hint))
        self.problem = problem
        self.hint = hint


class InvalidData(SpikemeshError):
    """Bytes from a peer or a file failed validation."""


class UnsupportedFormat(InvalidData):
    """This version of spikemesh does not support the data's format or the run's rules for combining weight updates."""


class Divergence(SpikemeshError):
    """A merged file differs from the result of merging its inputs again."""


class ModerationError(SpikemeshError):
    """An invite, ban, retraction or rollback cannot be carried out. Nothing was changed."""


class DuplicateKey(SpikemeshError):
    """Another node publishes updates with this node's key, because this node's folder was copied."""


class UpdateWithheld(SpikemeshError):
    """A round's update is not finite, far out of scale or clearly harmful, and must not be published."""


class NonFiniteGradient(SpikemeshError):
    """Training has diverged: the gradient was not finite for many batches in a row."""


class MissingPackage(SpikemeshError, ImportError):
    """An optional dependency is not installed. The message includes the command that installs it.

    Args:
        packages: Maps the name of each missing package to the extra that provides it.
        what: The feature that needs these packages, used as the subject of the message.
    """

    def __init__(self, packages: Mapping[str, str], what: str) -> None:
        *others, last = packages
        names, verb = (f"{', '.join(others)} and {last}", "are") if others else (last, "is")
        advice = advise_extras(*dict.fromkeys(packages.values()))
        super().__init__(f"{what} needs {names}, which {verb} not installed. {advice}")


class InsufficientMemory(SpikemeshError):
    """The model does not fit in the memory of this machine or of its GPU."""


class GpuLost(SpikemeshError):
    """The GPU no longer works for this process, for example because its driver was reset."""

    def __init__(
        self, problem: str = "", *, hint: str = "Only a new process can use it, so start this one again."
    ) -> None:
        super().__init__(problem, hint=hint)


class TrafficLimitReached(SpikemeshError):
    """The node has used all the traffic that its option `monthly-gb` allows in this month."""


class TicketError(SpikemeshError):
    """A ticket or a folder does not identify a run that this node can join."""


class ModelMismatch(TicketError):
    """The run trains a different model, or a kind of model that this command cannot work with."""


class PublishFailed(SpikemeshError):
    """The command that uploads a public run's site has failed, or was ended."""


class DataError(SpikemeshError):
    """A dataset cannot be read or is too small."""


class DataUnavailable(DataError):
    """A dataset is out of reach for now. That says nothing about its files, so it is worth trying again."""


class CheckpointError(SpikemeshError):
    """Checkpoints are incompatible, a required checkpoint is missing, or the output path is already in use."""


class StoreError(SpikemeshError):
    """Reading or writing a local file failed."""


class StoreFull(StoreError):
    """The disk is full. The current write failed, but everything that was saved earlier is intact."""


class StoreCorrupt(StoreError):
    """Stored data differs from what was written."""


class StateDamaged(StoreCorrupt):
    """A node has lost its state file or a blob of its manifest, and must download its copy of the run again."""


class StoreBusy(StoreError):
    """Another process is using this folder."""


class BlobMissing(StoreError):
    """This node does not have a blob (data such as a delta, stored under its hash). A peer may have it."""


class TransportError(SpikemeshError):
    """Communication with a peer failed."""


class PeerUnreachable(TransportError):
    """The peer is not answering. Try another peer, or retry later."""


class OtherProtocol(PeerUnreachable):
    """The peer uses an incompatible version of the spikemesh protocol."""


class PeerRefused(PeerUnreachable):
    """The peer declined the request. `reason` is a machine-readable code."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


def join_sentences(*sentences: str) -> str:
    """Join the sentences that are not empty. Each but the last gets a period if it lacks one."""
    text = ""
    for sentence in filter(None, sentences):
        if text:
            text += " " if text.endswith((".", "?")) else ". "
        text += sentence
    return text


def read_install_command(*extras: str) -> str | None:
    """Return the command with which a volunteer has installed spikemesh, or None after any other kind of installation.

    The command also upgrades and repairs, and it adds `extras`. `utils/system/install.py` has recorded it. It never
    comes from a ticket or a peer, who could otherwise make the user run their code.
    """
    try:
        record = json.loads(Path(sys.prefix, "spikemesh-install.json").read_bytes())
    except (OSError, ValueError):
        return None
    return str(record["add_command"].replace("{extras}", " ".join(extras)) if extras else record["command"])


def advise_extras(*extras: str) -> str:
    """Return a sentence that ends with the command that installs these extras."""
    return f"Run: {read_install_command(*extras) or format_extras_command(*extras)}"


def advise_upgrade(*, may_be_earlier: bool = False) -> str:
    """Return the hint for a node that has met something from a later version of spikemesh.

    Args:
        may_be_earlier: Whether an earlier version could cause the same. An unknown key may be new, or removed.
    """
    command = read_install_command()
    how = f"run `{command}`" if command else describe_upgrade()
    if may_be_earlier:
        return f"Use the run's version of spikemesh, which may be older. If yours is too old, {how}."
    return f"This spikemesh is probably too old. To upgrade it, {how}."


def check_format(what: object, found: int, readable: int, error: type[SpikemeshError] = UnsupportedFormat) -> None:
    """Refuse stored data that this version cannot read, and name the way out. Check this before decoding the rest.

    Args:
        what: The subject of the message, such as a path.
        found: The number of its format.
        readable: The number that this version reads.
        error: The class to raise, for a caller that would take `InvalidData` for damage and discard the data.
    """
    if found != readable:
        go_back = "Use the version that wrote it. With that, `spikemesh export` saves a run's model for `init --from`."
        problem = f"{what} has format {found}, but this spikemesh reads format {readable}."
        raise error(problem, hint=advise_upgrade() if found > readable else go_back)


def check_is_list(value: object, what: str) -> None:
    """Raise `ValueError` if `value` is a single string, path or mapping instead of a list of them."""
    for single_type, kind in ((Mapping, "state dict"), (PathLike, "path"), (str, "string")):
        if isinstance(value, single_type):
            raise ValueError(f"expected a list of {what}, got one {kind}: wrap it in a list")


def first_expected_error(error: BaseException) -> BaseException | None:
    """Return the first error that has a message meant for users, looking inside exception groups too.

    Return None if there is no such error, which means that `error` is a bug and deserves a traceback.
    """
    if isinstance(error, BaseExceptionGroup):
        return next((known for inner in error.exceptions if (known := first_expected_error(inner)) is not None), None)
    if isinstance(error, ModuleNotFoundError) and (extra := _extra_by_package().get(error.name or "")):
        return MissingPackage({str(error.name): extra}, "this")
    return error if isinstance(error, SpikemeshError | KeyboardInterrupt) else None


def require_extras(*extras: str, what: str = "this") -> None:
    """Raise `MissingPackage` unless all packages of these extras are installed. Does not import them.

    An *extra* is a group of optional dependencies, as in `pip install ".[train]"`.
    """
    if packages := missing_packages(*extras):
        raise MissingPackage(packages, what)


def missing_packages(*extras: str) -> Mapping[str, str]:
    """Return the packages of these extras that are not installed, each mapped to its extra."""
    from importlib.util import find_spec

    return {name: extra for name, extra in _extra_by_package().items() if extra in extras and find_spec(name) is None}


def _extra_by_package() -> Mapping[str, str]:
    """Map each optional package to its extra. The result is empty if spikemesh itself is not installed as a package."""
    modules = {}
    for extra, requirement in iter_optional_requirements():
        package = re.split(r"[^\w.-]", requirement)[0]
        if package != "spikemesh" and extra not in ("test", "dev", "docs"):
            modules[package.replace("nvidia-ml-py", "pynvml")] = extra
    return modules
