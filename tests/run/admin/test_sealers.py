"""Naming and removing sealers, commands from outdated state, and undoing a wrong sum."""

from __future__ import annotations

import asyncio
import io
import shutil
import sys
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

import spikemesh
from spikemesh.errors import ModerationError
from spikemesh.run.admin.execution import DELIVERY_BYTES_PER_S, DELIVERY_TIMEOUT_S, compute_delivery_timeout_s
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import require_admin_key
from spikemesh.run.merged_weights import read_records
from spikemesh.run.restore.points import DAY_S, HOUR_S
from spikemesh.swarm.codec import sign_decision
from spikemesh.swarm.crdt import BlobRef, Manifest, RecordSet, SignedManifest
from spikemesh.swarm.crdt.moderation import RemoveSealer, Retract, decide
from spikemesh.swarm.roles.admin import Change
from spikemesh.swarm.transport import PeerAddress
from testbed.simulator import run_in_virtual_time
from testbed.simulator.cluster import Cluster
from testbed.simulator.fixtures import make_delta, make_identity, make_proof, peer_id
from testbed.volunteers.join import create_fake_run
from tests.run.admin.group import get_digest, get_key
from tests.run.moderated import BOB, DESKTOP, LAPTOP, LOOPBACK, add_update, open_stopped_ledger, set_options
from tests.run.restore.keeping import Keeping, make_wrong_sum
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

MODERATION_ERROR = 12
BOB_KEY = peer_id(BOB).hex()


@pytest.fixture
def admin(tmp_path: Path) -> spikemesh.Run:
    """Return a run with one update from three days ago, whose other sealer, `BOB`, is offline."""
    folder = create_fake_run(tmp_path / "admin")
    set_options(folder.path, LOOPBACK)
    add_update(folder, LAPTOP, make_delta(0), time_s=int(time.time()) - 3 * DAY_S)
    handle = spikemesh.open(folder.path)
    handle.add_sealer(BOB_KEY)
    return handle


def forge(admin: spikemesh.Run, seed: int, *, budget_bytes: int = 10**9) -> bytes:
    """Have the admin's node adopt an update, and then a wrong sum from `BOB`. Return the digest of the true sum."""
    folder = RunFolder(admin.path)
    rollback_id = read_records(admin.path).manifest.body.rollback_id
    add_update(folder, DESKTOP, make_delta(seed), rollback_id=rollback_id)
    with open_stopped_ledger(folder) as ledger:
        digest = ledger.replica.accumulator.digest
        node = Keeping(admin.path, ledger, budget_bytes)
        node.clock.now_s = time.time()
        assert ledger.adopt(make_wrong_sum(ledger, make_identity(BOB)))
    return digest


def save_point_later(admin: spikemesh.Run, delay_s: float) -> Path:
    with open_stopped_ledger(RunFolder(admin.path)) as ledger:
        node = Keeping(admin.path, ledger)
        node.clock.now_s = time.time() + delay_s
        node.rotate()
        assert node.points[-1].read_summary().digest == node.digest
        return node.points[-1].path


# Naming


def test_a_prefix_names_a_member_peer_but_no_other_peer(admin: spikemesh.Run) -> None:
    folder = RunFolder(admin.path)
    invite = require_admin_key(folder.read_genesis()).derive_invite("default")
    member = peer_id(11)
    follower = peer_id(12)
    with spikemesh.join(admin.path, train=False):  # A node that starts now would wait for these peers.
        proofs = {member: make_proof(11, invite, folder.read_run_id())}
        folder.write_peers((PeerAddress(id=member), PeerAddress(id=follower)), proofs)
        with pytest.raises(ModerationError, match="no keys start with"):
            admin.add_sealer(follower.hex()[:10])
        preview = admin.add_sealer(member.hex()[:4], dry_run=True)
        assert (preview.added_sealers, preview.unknown_sealers) == ((member.hex(),), (BOB_KEY,))
    assert member.hex() not in admin.members().sealers


def test_a_mistyped_sealer_is_refused_or_pointed_out(admin: spikemesh.Run, run: Run) -> None:
    run_id = RunFolder(admin.path).read_run_id().hex()
    assert run("admin", "sealer", admin.path, run_id, "--yes")[0] != 0
    assert run_id not in admin.members().sealers
    # Bob has published nothing, so his key may be a typing error.
    code, out, _ = run("admin", "sealer", admin.path, peer_id(LAPTOP).hex(), "--yes")
    assert code == 0 and BOB_KEY[:10] in out
    assert BOB_KEY[:10] in run("admin", "members", admin.path)[1]


def test_preview_warns_of_removing_the_own_node(admin: spikemesh.Run, run: Run) -> None:
    for key in admin.members().sealers:
        for command, *options in (["ban"], ["sealer", "--remove"]):
            code, out, err = run("admin", command, admin.path, key, *options)
            assert code == MODERATION_ERROR and ("YOUR OWN NODE" in out) == (key != BOB_KEY), err


def test_removing_a_sealer_whose_invite_is_unknown_excludes_nobody(admin: spikemesh.Run) -> None:
    preview = admin.remove_sealer(BOB_KEY, dry_run=True)
    assert preview.removed_sealers == (BOB_KEY,) and not preview.excluded_keys


def test_a_removal_with_a_missing_restore_point_changes_nothing(admin: spikemesh.Run, run: Run) -> None:
    code, _, err = run("admin", "sealer", admin.path, BOB_KEY, "--remove", "--restore", "alice.zip", "--yes")
    assert code == MODERATION_ERROR and "alice.zip" in err
    assert BOB_KEY in admin.members().sealers


# Outdated state


def test_a_ban_asks_for_confirmation_if_no_other_sealer_responds(
    admin: spikemesh.Run, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_update(RunFolder(admin.path), DESKTOP, make_delta(1), time_s=int(time.time()) - 2 * DAY_S)
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    code, out, err = run("admin", "ban", admin.path, peer_id(DESKTOP).hex())
    assert code == MODERATION_ERROR and "--yes" in err
    assert "newest update is from 2 d 00 h ago" in out and "no other sealer responded" in out
    assert f"stay members: {peer_id(LAPTOP).hex()[:10]}\n" in out
    assert not read_records(admin.path).roster.banned

    assert f"this removes the sealer {BOB_KEY[:10]}" in run("admin", "ban", admin.path, BOB_KEY, "--yes")[1]
    code, out, _ = run("admin", "ban", admin.path, peer_id(DESKTOP).hex(), "--yes")
    assert code == 0 and "no other sealer" not in out


def test_a_ban_by_the_only_sealer_says_whom_it_may_evict_and_asks(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    folder = create_fake_run(tmp_path)
    set_options(tmp_path, LOOPBACK)
    add_update(folder, DESKTOP, make_delta(0))
    key = peer_id(DESKTOP).hex()
    with spikemesh.join(tmp_path, train=False) as admin:  # A node that starts later would wait for the peer.
        # A command waits until the node has started, and a starting node would overwrite the file of peers.
        assert not admin.ban(key, dry_run=True).unpublished_keys
        invite = require_admin_key(folder.read_genesis()).derive_invite("default")
        proofs = {peer_id(LAPTOP): make_proof(LAPTOP, invite, folder.read_run_id())}
        folder.write_peers((PeerAddress(id=peer_id(LAPTOP)),), proofs)
        preview = admin.ban(key, dry_run=True)
        assert preview.may_be_outdated and preview.risks.keys() == {"outdated", "unseen members"}
        assert preview.unpublished_keys == (peer_id(LAPTOP).hex(),)
        assert all(risk in caplog.text for risk in preview.risks.values())

        monkeypatch.setattr(sys, "stdin", io.StringIO())
        code, out, _ = run("admin", "ban", tmp_path, key)
        assert code == MODERATION_ERROR and not read_records(tmp_path).roster.banned
        assert all(risk in out for risk in preview.risks.values()) and peer_id(LAPTOP).hex()[:10] in out


def test_a_reset_needs_force_while_a_higher_one_has_not_arrived(admin: spikemesh.Run, run: Run) -> None:
    with open_stopped_ledger(RunFolder(admin.path)) as ledger:
        (update,) = ledger.records
        body = decide(ledger.records, Retract((update.id,))).decision.body
        ledger.add_decisions([sign_decision(body, ledger.genesis, require_admin_key(ledger.genesis).private_key)])
    for words in (("retract", update.id.hex()), ("rollback", update.id.hex()), ("ban", BOB_KEY)):
        code, _, err = run("admin", words[0], admin.path, words[1])
        assert code == MODERATION_ERROR and "(--force)" in err
        assert run("admin", words[0], admin.path, words[1], "--force")[2].endswith("Pass --yes.\n")
    assert run("admin", "sealer", admin.path, BOB_KEY, "--remove", "--force", "--yes")[0] == 0
    assert admin.members().sealers == (get_key(admin),)


@pytest.mark.parametrize(
    ("slow", "relay_url", "is_patient", "num_reached"),
    [(0, None, True, 2), (0, None, False, 1), (2, None, True, 1), (2, "https://relay.example/", True, 2)],
    ids=["sealer", "not a command", "member", "relayed member"],
)
def test_a_command_waits_for_a_slow_sealer_or_relay(
    slow: int, relay_url: str | None, is_patient: bool, num_reached: int
) -> None:
    async def scenario() -> int:
        async with Cluster(None) as cluster:
            fast_node = await cluster.start(1)
            slow_node = await cluster.start(slow)
            handler = slow_node.handler

            async def answer_slowly(peer: bytes, request: bytes) -> bytes:
                await asyncio.sleep(3)
                return await handler(peer, request)

            slow_node.handler = answer_slowly
            slow_address = PeerAddress(
                id=slow_node.id, addresses=slow_node.transport.address.addresses, relay_url=relay_url
            )
            proofs = {peer_id(number): make_proof(number) for number in (1, slow)}
            node = await cluster.start(3)
            return await node.bootstrap((fast_node.transport.address, slow_address), proofs, is_patient=is_patient)

    assert run_in_virtual_time(scenario()) == num_reached


def test_only_a_reset_waits_as_long_as_its_sum_takes_to_download(admin: spikemesh.Run) -> None:
    before = read_records(admin.path)
    after = decide(before, RemoveSealer(peer_id(BOB))).records
    body = replace(after.manifest.body, chunks=(BlobRef(bytes(32), DELIVERY_BYTES_PER_S),) * 3600)
    large = RecordSet(after.roster, Manifest(SignedManifest(b"", body, b"")))
    assert compute_delivery_timeout_s(Change(before, large)) > 3600
    assert compute_delivery_timeout_s(Change(large, large)) == DELIVERY_TIMEOUT_S


# Wrong sums


@pytest.mark.parametrize("words", [("sealer", "--remove"), ("ban",)], ids=["remove", "ban"])
def test_removing_a_forger_returns_to_the_newest_point_before_its_sum(
    admin: spikemesh.Run, run: Run, words: tuple[str, ...]
) -> None:
    digest = forge(admin, 1)
    pin = admin.restore_points()[-1].path
    forged = save_point_later(admin, 2 * HOUR_S)
    update = admin.log()[0].id
    for refused in (("retract", update), ("rollback", forged), ("ban", BOB_KEY, "--retract")):
        code, _, err = run("admin", refused[0], admin.path, *refused[1:])
        assert code == MODERATION_ERROR and "wrong sum" in err

    code, out, _ = run("admin", words[0], admin.path, BOB_KEY, *words[1:], "--yes")
    assert code == 0 and f"wrong sum, signed by {BOB_KEY[:10]}" in out
    assert f"this returns to the restore point {pin.name}" in out
    assert get_digest(admin) == digest
    records = read_records(admin.path)
    assert records.manifest.body.reset.number == 1 and peer_id(BOB) not in records.roster.sealers
    assert admin.retract([update]).is_signed


def test_a_damaged_pin_is_passed_over(admin: spikemesh.Run) -> None:
    forge(admin, 1)
    older, *newer = admin.restore_points()
    for point in newer:
        point.path.write_bytes(point.path.read_bytes().replace(b"chunks/0", b"chunks/1"))
    assert admin.remove_sealer(BOB_KEY).restore_point == older.path.name
    assert get_digest(admin).hex() == older.read_summary().digest


def test_a_second_forgery_does_not_bring_back_the_first(admin: spikemesh.Run) -> None:
    forge(admin, 1)
    pin = admin.restore_points()[-1].path
    forged = save_point_later(admin, 2 * HOUR_S)
    admin.rollback(pin)
    digest = forge(admin, 2)
    assert admin.remove_sealer(BOB_KEY, dry_run=True).restore_point == admin.restore_points()[-1].path.name

    # Without its newest pin, the node must not fall back on a point that has the first forgery.
    newest_pin = admin.restore_points()[-1].path
    moved = shutil.move(newest_pin, admin.path.parent)
    assert forged.exists() and admin.remove_sealer(BOB_KEY, dry_run=True).to_initial_weights
    admin.remove_sealer(BOB_KEY, restore=moved)
    assert get_digest(admin) == digest


def test_without_a_point_the_removal_returns_to_the_initial_weights(admin: spikemesh.Run, run: Run) -> None:
    forge(admin, 1, budget_bytes=0)
    for point in admin.restore_points():
        point.path.unlink()
    code, out, _ = run("admin", "sealer", admin.path, BOB_KEY, "--remove", "--yes")
    assert code == 0 and out.index("INITIAL WEIGHTS") < out.index("returned to the initial weights")
    assert not admin.log()
