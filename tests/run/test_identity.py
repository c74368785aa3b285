"""Tests for replacing a node's key, and for protecting the founder's key from accidental replacement."""

from __future__ import annotations

from pathlib import Path

import pytest

from spikemesh.errors import StoreError
from spikemesh.node import Event, EventBus, Identity, Signer, SystemClock
from spikemesh.run.folder import RunFolder
from spikemesh.run.identity import open_signer
from spikemesh.sim.fixtures import GENESIS, make_identity
from spikemesh.store import Store
from tests.cli.conftest import Run, run  # noqa: F401  a command in this process
from tests.volunteers.join import create_fake_run

IDENTITY = make_identity(4)


def load_signer(folder: Path, *, give_up_founder: bool = False) -> tuple[Signer, list[Event]]:
    events: list[Event] = []
    return open_signer(
        RunFolder(folder), EventBus(SystemClock(), events.append), give_up_founder=give_up_founder
    ), events


@pytest.fixture
def node_folder(tmp_path: Path) -> Path:
    """The folder of a node that is not the run's founder."""
    folder = tmp_path / "node"
    Store.open(folder).close()
    (folder / "identity.key").write_bytes(IDENTITY.secret)
    Signer.create(folder, IDENTITY)
    RunFolder(folder).write_genesis(GENESIS)
    return folder


def test_lost_signing_log_renews_the_identity_once(node_folder: Path) -> None:
    signer, events = load_signer(node_folder)
    assert (signer.identity, events) == (IDENTITY, [])
    IDENTITY.signing_log_path(node_folder).unlink()
    signer, (event,) = load_signer(node_folder)
    assert signer.identity != IDENTITY and signer.last_seq == 0
    assert "new identity" in str(event)
    assert load_signer(node_folder)[1] == []


def test_replacing_the_founder_key_needs_a_flag(tmp_path: Path, run: Run) -> None:  # noqa: F811
    folder = create_fake_run(tmp_path / "founder").path
    founder = Identity.load_or_create(folder)
    founder.signing_log_path(folder).unlink()
    code, _, err = run("join", folder, "--no-train", "--bind", "127.0.0.1:0")
    assert code == 7 and "is lost" in err and "--give-up-founder" in err and err.count("\n") == 1
    assert Identity.load_or_create(folder) == founder
    with pytest.raises(StoreError, match="retract other volunteers' contributions"):
        load_signer(folder)
    assert load_signer(folder, give_up_founder=True)[0].identity != founder


def test_identity_new_command(node_folder: Path, run: Run) -> None:  # noqa: F811
    with Store.open(node_folder):
        assert run("identity", "new", node_folder)[0] == 7
    code, out, _ = run("identity", "new", node_folder)
    new = Identity.load_or_create(node_folder)
    assert code == 0 and new.id.hex() in out and new != IDENTITY
    assert (node_folder / f"identity-{IDENTITY.id.hex()[:16]}.key").read_bytes() == IDENTITY.secret
    assert load_signer(node_folder)[0].identity == new

    founder = create_fake_run(node_folder.parent / "founder").path
    code, _, err = run("identity", "new", founder)
    assert code == 7 and "--give-up-founder" in err
    assert run("identity", "new", founder, "--give-up-founder")[0] == 0
