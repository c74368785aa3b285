"""A node offers its restore points only to members and the admin, and a downloaded one is validated."""

from __future__ import annotations

import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from spikemesh.errors import ModerationError, PeerRefused, SpikemeshError
from spikemesh.run.restore import sharing
from spikemesh.run.restore.file import write_point
from spikemesh.run.restore.points import FOLDER_NAME, HOUR_S, RestorePoint
from spikemesh.run.restore.sharing import SharedPoints, download_point, list_member_points, verify_foreign_point
from spikemesh.swarm.codec import PART_BYTES, sign_proof
from spikemesh.swarm.codec.messages import GetPoints, Points
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt import Proof
from spikemesh.swarm.crdt.history import pack_records
from spikemesh.swarm.crdt.moderation import AddInvite
from spikemesh.swarm.crdt.moderation import seal as draft_seal
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.sync.rpc import call_peer
from tests.run.pruning_node import contribute, seal
from tests.run.restore.keeping import Keeping, sign_erased
from tests.support.sealing import apply_action
from tests.support.sim import run_in_virtual_time
from tests.support.sim.fixtures import ADMIN_KEY, RUN_ID, make_identity, make_update, peer_id
from tests.swarm.node.cluster import Cluster

STRANGER = 9


def rewrite(path: Path, name: str, change: Callable[[bytes], bytes]) -> None:
    """Change or add one member of a restore point, and keep its checksums valid."""
    with zipfile.ZipFile(path) as archive:
        members = {member: archive.read(member) for member in archive.namelist()}
    members[name] = change(members.get(name, b""))
    with zipfile.ZipFile(path, "w") as archive:
        for member, data in members.items():
            archive.writestr(member, data)


def flip(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


def make_forgeries(ledger: Ledger) -> dict[str, tuple[str, Callable[[bytes], bytes]]]:
    """Return the member to change and the change, by the part of the error that names the forgery."""
    outsider, _ = make_update(STRANGER, 1, invite=None, run_id=ledger.run_id)
    key = make_identity(STRANGER)
    unauthorized = sign_erased(ledger, draft_seal(ledger.records, key.id), key)
    (decision,) = ledger.roster.signed
    signature = decision.wire[:SIGNATURE_BYTES]
    return {
        "does not have its digest": ("chunks/0", lambda data: flip(data, len(data) - 1)),
        "decision has no valid signature": ("roster", lambda data: data.replace(signature, flip(signature, 0))),
        "manifest.*signature": ("manifest", lambda data: flip(data, 0)),
        "is not a sealer": ("manifest", lambda _: unauthorized.signed.wire),
        "signature": ("tail", lambda data: flip(data, 2)),
        "does not count": ("tail", lambda _: pack_records([outsider])),
    }


def test_a_foreign_point_must_have_only_genuine_records(node: Keeping) -> None:
    ledger = node.ledger
    apply_action(ledger, AddInvite("alice", bytes(32)), ADMIN_KEY)
    contribute(ledger)
    seal(ledger)
    forgeries = make_forgeries(ledger)
    contribute(ledger)
    path = RestorePoint(node.folder, 9, 0).path
    for message, (name, change) in forgeries.items():
        write_point(path, ledger.replica, 1 << 20)
        verify_foreign_point(path, ledger.genesis)
        rewrite(path, name, change)
        with pytest.raises(SpikemeshError, match=message):
            verify_foreign_point(path, ledger.genesis)


def test_each_file_is_hashed_once(node: Keeping, monkeypatch: pytest.MonkeyPatch) -> None:
    hashed = []
    describe = sharing._describe

    def count(point: RestorePoint) -> Any:
        hashed.append(point.number)
        return describe(point)

    monkeypatch.setattr(sharing, "_describe", count)
    shared = SharedPoints(node.folder)
    for number in (1, 2):
        contribute(node.ledger)
        node.clock.advance(HOUR_S)
        node.rotate()
        assert shared.describe() == shared.describe()
        assert shared.describe()[-1].number == number
    assert hashed == [1, 2]


@pytest.mark.parametrize(
    ("proof", "is_allowed"),
    [
        (sign_proof(RUN_ID, peer_id(STRANGER), ADMIN_KEY.private_key), True),
        (sign_proof(RUN_ID, peer_id(1), ADMIN_KEY.private_key), False),
        (sign_proof(RUN_ID, peer_id(STRANGER), make_identity(STRANGER).private_key), False),
        (None, False),
    ],
    ids=["admin", "replayed", "other key", "none"],
)
def test_a_non_member_needs_the_admin_key_to_list_points(proof: Proof | None, is_allowed: bool) -> None:
    async def scenario() -> bool:
        async with Cluster(None) as cluster:
            owner = await cluster.start(1)
            stranger = await cluster.start(STRANGER, owner, invite=None)
            try:
                await call_peer(stranger.transport, owner.transport.address, GetPoints(admin_proof=proof), Points)
            except PeerRefused:
                return False
            return True

    assert run_in_virtual_time(scenario()) == is_allowed


def test_a_large_point_is_downloaded_and_a_hostile_one_is_not_kept(tmp_path: Path) -> None:
    point = RestorePoint(tmp_path / "owner", 7, 0)
    downloads = tmp_path / "admin" / FOLDER_NAME

    async def scenario() -> None:
        async with Cluster(None) as cluster:
            owner = await cluster.start(1)
            shared = SharedPoints(point.folder)
            owner.handler.points = shared
            write_point(point.path, owner.ledger.replica, 1 << 20)
            rewrite(point.path, "padding", lambda _: np.random.default_rng(0).bytes(2 * PART_BYTES))
            admin = await cluster.start(STRANGER, owner, invite=None, has_admin_key=True)
            (listed,) = await list_member_points(admin, admin.find_members())
            await download_point(admin, downloads.parent, listed.id)
            assert [path.read_bytes() for path in downloads.iterdir()] == [point.path.read_bytes()]

            rewrite(point.path, "tail", lambda _: b"\x05\x00hello")
            owner.handler.points = SharedPoints(point.folder)
            with pytest.raises(ModerationError, match="is damaged"):
                await download_point(admin, downloads.parent, listed.id)
            assert not any(downloads.iterdir())

            (info,) = shared.describe()
            shared.describe = lambda: (replace(info, num_bytes=1 << 39),)
            owner.handler.points = shared
            with pytest.raises(ModerationError, match="the limit for this run"):
                await download_point(admin, downloads.parent, listed.id)

    run_in_virtual_time(scenario())
