"""Load a node's signing key, and replace it when it can no longer be used safely.

A node signs each weight update (*contribution*) that it publishes, and numbers its contributions consecutively. The
key's *signing log* lists the numbers already used. Without the log, the node could give one number to two
contributions, and all nodes would then exclude both from the model. A key whose log is lost is therefore replaced.

The *founder's key* is the key that created the run. It has special rights (see `FOUNDER_WARNING`) that a new key cannot
inherit, so the founder's key is replaced only if the user passes `give_up_founder`.
"""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar

from spikemesh.errors import StoreError
from spikemesh.node import Event, EventBus, Identity, Signer
from spikemesh.run.folder import RunFolder
from spikemesh.store import Store

FOUNDER_WARNING = (
    "Only the founder's key can retract other volunteers' contributions or single-handedly confirm a snapshot. Once "
    "the key is replaced, nobody in this run can do either. Pass --give-up-founder to continue as a new volunteer; the "
    "old key file is kept next to the new one."
)
"""Tells the user which rights are lost with the founder's key.

To *retract* a contribution is to remove it from the model. A *snapshot* is a copy of a node's state that other nodes
download to catch up. They trust a snapshot once the founder has confirmed it, or once it is confirmed by nodes that
together made most of the contributions.
"""


class IdentityRenewed(Event, frozen=True):
    """The node has a new key, because the signing log of its old key was lost."""

    is_important: ClassVar[bool] = True
    old_key_file: str

    def __str__(self) -> str:
        return (
            "this node has a new identity, because the signing log of its old key was lost. Earlier contributions that "
            f"reached other nodes remain valid, and the old key is saved as {self.old_key_file}"
        )


def open_signer(folder: RunFolder, events: EventBus, *, give_up_founder: bool) -> Signer:
    """Return a signer for the folder's key, or for a new key if the signing log is lost.

    Raises:
        StoreError: If the log is lost, `give_up_founder` is false, and the key is or may be the founder's.
    """
    identity = Identity.load_or_create(folder.path)
    signer = Signer.open(folder.path, identity)
    if signer is None:
        reason = f"The signing log of {folder.path / 'identity.key'} is lost, so that key can no longer sign."
        old_key_path, identity = _replace_identity(folder, identity, reason, give_up_founder=give_up_founder)
        events.emit(IdentityRenewed(old_key_file=old_key_path.name))
        signer = Signer.create(folder.path, identity)
    return signer


def renew_identity(folder: RunFolder, *, give_up_founder: bool = False) -> tuple[Path, Identity]:
    """Replace the key of the node in `folder`.

    Returns:
        The path where the old key was saved, and the new identity.

    Raises:
        StoreBusy: If the node is running.
        StoreError: If the key is the founder's and `give_up_founder` is false.
    """
    with Store.open(folder.path, create=False):
        return _replace_identity(folder, Identity.load_or_create(folder.path), "", give_up_founder=give_up_founder)


def _replace_identity(folder: RunFolder, old: Identity, reason: str, *, give_up_founder: bool) -> tuple[Path, Identity]:
    if not give_up_founder and (not folder.has_genesis or folder.read_genesis().founder == old.id):
        verb = "is" if folder.has_genesis else "may be"
        raise StoreError(f"{reason} This {verb} the key of the run's founder. {FOUNDER_WARNING}".strip())
    return old.back_up(folder.path), Identity.create(folder.path)
