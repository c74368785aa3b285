"""The list of a run's members that a node saves in `members.json`, so that the dashboard need not read all updates."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import TypeVar

import msgspec

from spikemesh.run.admin.history import Member
from spikemesh.utils.system.files import read_file

Value = TypeVar("Value")

FILE_NAME = "members.json"


class MemberList(msgspec.Struct, frozen=True, kw_only=True):
    """A run's members as one node knows them. All names are untrusted text.

    Attributes:
        members: Those with the most updates first.
        num_refused: The number of updates that this node has ever withheld or screened out, by their key in hex.
        peer_names: The display names of this node's peers, which need not be members, by key in hex.
    """

    members: tuple[Member, ...] = ()
    num_refused: Mapping[str, int] = {}
    peer_names: Mapping[str, str] = {}


def read_json(path: Path, kind: type[Value]) -> Value | None:
    """Return the content of a file that is only displayed, or None if it is missing or damaged."""
    with contextlib.suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_file(path), type=kind)
    return None
