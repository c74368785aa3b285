"""This version reads the files of every release, as docs/reference/compatibility.md promises."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

import spikemesh
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.codec import decode_ticket
from spikemesh.swarm.node.events import Event, FileDamaged
from tests.compatibility.fixtures import ROOT, Expected, read_digest, train_attached, wait_for_own_updates
from tests.hang import wait_until
from tests.run.moderated import BOB, LAPTOP, LOOPBACK
from tests.support.sim.fixtures import peer_id

VERSIONS = sorted(path.parent.name for path in ROOT.glob("*/expected.json"))
LOSS_TOLERANCE_BITS = 0.002
"""Rounding differs between processors, and can move a neuron across its threshold."""


@pytest.fixture(params=VERSIONS)
def expected(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Expected:
    """Change into a copy of one release's files."""
    copy = shutil.copytree(ROOT / request.param, tmp_path / "release")
    monkeypatch.chdir(copy)
    monkeypatch.setenv(ADMIN_KEYS_VARIABLE, str(copy / "admin-keys"))
    return msgspec.json.decode(Path("expected.json").read_bytes(), type=Expected)


def has_digest(node: spikemesh.Run, digest: str) -> bool:
    statistics = node.statistics()
    return statistics is not None and statistics.digest == digest


def test_this_release_has_fixtures() -> None:
    assert spikemesh.__version__.rpartition(".")[0] in VERSIONS


def test_run_folder_has_the_same_model_and_members(expected: Expected) -> None:
    run = spikemesh.open("run")
    assert run.id == expected.run_id
    assert read_digest(run.path) == expected.digest
    records = read_records(run.path)
    assert len(list(records.iter_visible())) == expected.num_updates
    assert peer_id(BOB) in records.roster.banned
    assert peer_id(LAPTOP) in records.roster.sealers
    assert "alice" in run.members().closed_invites


def test_node_resumes_with_its_key_and_optimizer_state(expected: Expected) -> None:
    key = Path("run/identity.pub").read_bytes()
    num_own_updates = read_records(Path("run")).counts[key]
    events: list[Event] = []
    with spikemesh.join("run", data="text.txt", on_event=events.append) as node:
        wait_for_own_updates(node, num_own_updates + 1)
    assert not [event for event in events if isinstance(event, FileDamaged)]
    assert read_records(node.path).counts[key] > num_own_updates


def test_admin_key_returns_the_run_to_a_restore_point(expected: Expected) -> None:
    run = spikemesh.open("run")
    point = run.restore_points()[0]
    before = spikemesh.evaluate(point.path, "text.txt")
    run.rollback(point.path, force=True)
    assert read_digest(run.path) != expected.digest
    assert spikemesh.evaluate(run, "text.txt").bits_per_byte == before.bits_per_byte


def test_ticket_joins_the_run_through_its_bucket(expected: Expected) -> None:
    text = Path("ticket.txt").read_text()
    ticket = decode_ticket(text)
    assert ticket.run_id.hex() == expected.run_id
    assert ticket.invite == Path("run/invite.key").read_bytes()
    assert ticket.peers[0].id == Path("run/identity.pub").read_bytes()
    with spikemesh.join(text, "newcomer", buckets=["bucket"], train=False, **LOOPBACK) as node:
        wait_until(lambda: has_digest(node, expected.digest), node.statistics)


def test_attached_run_continues(expected: Expected) -> None:
    folder = Path("attached")
    assert read_digest(folder) == expected.attached_digest
    num_updates = len(list(read_records(folder).iter_visible()))
    train_attached(folder)
    assert len(list(read_records(folder).iter_visible())) > num_updates


def test_model_files_have_the_same_loss(expected: Expected) -> None:
    for name, bits_per_byte in expected.bits_per_byte.items():
        evaluation = spikemesh.evaluate(Path("models") / name, "text.txt")
        assert evaluation.bits_per_byte == pytest.approx(bits_per_byte, abs=LOSS_TOLERANCE_BITS)


def test_merges_verify_and_repeat_to_the_byte(expected: Expected) -> None:
    inputs = sorted(Path("inputs").iterdir())
    merges = sorted(Path("merged").iterdir())
    assert merges
    for merged in merges:
        assert spikemesh.verify(merged, inputs).differences == ()
        spikemesh.merge(inputs, out=merged.name, method=merged.stem)
        assert Path(merged.name).read_bytes() == merged.read_bytes()
