"""Whose key a node's folder has, and when it gets another one."""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar

from spikemesh.errors import StoreError
from spikemesh.node import Event, EventBus, Identity, Signer
from spikemesh.run.folder import RunFolder
from spikemesh.store import Store

FOUNDER_WARNING = (
    "Only the founder's key can take back what others contributed and settle alone whose sum is right, and nobody can "
    "do that in this run any more once it is given up. Say --not-founder to go on as a new volunteer; the old key is "
    "kept beside the new one."
)


class IdentityRenewed(Event, frozen=True):
    """The volunteer has a new identity, since nobody knows which numbers the old one has signed."""

    is_important: ClassVar[bool] = True
    old_key_file: str

    def __str__(self) -> str:
        return (
            "this volunteer has a new identity, because the list of what its old key had signed is lost; what others "
            f"hold of it counts as before, and the key is kept as {self.old_key_file}"
        )


def open_signer(folder: RunFolder, events: EventBus, *, not_founder: bool) -> Signer:
    """Who signs for this node: the folder's key or, where its list is lost, a new one.

    `StoreError` if that would give up the founder's key, or one that may be it, and nobody said `not_founder`.
    """
    identity = Identity.load_or_create(folder.path)
    signer = Signer.open(folder.path, identity)
    if signer is None:
        reason = f"The list of what {folder.path / 'identity.key'} has signed is lost, so that key signs no more."
        old_key_path, identity = _replace_identity(folder, identity, reason, not_founder=not_founder)
        events.emit(IdentityRenewed(old_key_file=old_key_path.name))
        signer = Signer.create(folder.path, identity)
    return signer


def renew_identity(folder: RunFolder, *, not_founder: bool = False) -> tuple[Path, Identity]:
    """Give the node of this folder a new identity; returns where the old key is kept, and the new one.

    `StoreBusy` while the node runs, `StoreError` for the founder's key if nobody said `not_founder`.
    """
    with Store.open(folder.path, create=False):
        return _replace_identity(folder, Identity.load_or_create(folder.path), "", not_founder=not_founder)


def _replace_identity(folder: RunFolder, old: Identity, reason: str, *, not_founder: bool) -> tuple[Path, Identity]:
    if not not_founder and (not folder.has_genesis or folder.read_genesis().founder == old.id):
        whose = "It is the key" if folder.has_genesis else "It may be the key"
        raise StoreError(f"{reason} {whose} of this run's founder. {FOUNDER_WARNING}".strip())
    return old.back_up(folder.path), Identity.create(folder.path)
