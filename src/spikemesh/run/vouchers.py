"""The keys with which a guest gets in without posting its code. See docs/design/admission.md.

A *personal link* is a run's URL or ticket, followed by `#` and a secret. The secret follows from the admin key and the
link's name, and the key of the link's voucher follows from the secret.
"""

from __future__ import annotations

import base64
import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3

from spikemesh.errors import StoreError
from spikemesh.run.default_folder import get_nodes_folder
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.crdt import Roster
from spikemesh.swarm.crdt.guest_list import derive_code
from spikemesh.swarm.identity import KEY_FILE_NAME, Identity

SECRET_BYTES = 15
SECRET_PATTERN = "pc-[a-z2-7]{24}"


def derive_link_secret(admin: Identity, run_id: bytes, name: str) -> str:
    """Return the secret of a personal link. Its domain differs from an invite's, so it makes nobody a member."""
    secret = blake3(b"spikemesh/4 link\0" + run_id + name.encode(), key=admin.secret).digest(SECRET_BYTES)
    return "pc-" + base64.b32encode(secret).decode().lower()


def derive_link_key(secret: str) -> Identity:
    return Identity(blake3(b"spikemesh/4 link key\0" + secret.encode()).digest())


def split_link(link: str) -> tuple[str, str]:
    """Return a URL or a ticket without the secret of a personal link, and that secret or ""."""
    match = re.fullmatch(rf"(.+)#({SECRET_PATTERN})\s*", link, re.DOTALL | re.IGNORECASE | re.ASCII)
    return (link, "") if match is None else (match[1], match[2].lower())


def find_voucher_key(folder: RunFolder, roster: Roster, admin: Identity | None) -> Identity | None:
    """Return the key that vouches for the node in `folder`: the admin's, its link's, or its own from an earlier run."""
    if not roster.genesis.is_public:
        return None
    if admin is not None:
        return admin
    origin = folder.read_origin()
    if origin is not None and origin.link_secret:
        return derive_link_key(origin.link_secret)
    unused = set(roster.guest_list.list_unused_carried())
    if not unused:
        return None
    return next((key for key in _iter_other_keys(folder.path) if derive_code(key.id) in unused), None)


def _iter_other_keys(folder: Path) -> Iterator[Identity]:
    """Yield the keys of the nodes in the default folders, and of those beside `folder`."""
    for parent in (get_nodes_folder(), folder.absolute().parent):
        for path in sorted(parent.glob("*/")):
            with contextlib.suppress(StoreError):  # It may be damaged, or another user's.
                if (key := Identity.load(path / KEY_FILE_NAME)) is not None:
                    yield key
