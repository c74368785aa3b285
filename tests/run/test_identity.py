"""When a node's folder gets another key, and whose is not given up unasked."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from spikemesh.errors import StoreError
from spikemesh.node import Event, Events, Identity, Signer, SystemClock
from spikemesh.run.folder import RunFolder
from spikemesh.run.identity import open_signer
from spikemesh.sim.fixtures import GENESIS, contribution, identity
from spikemesh.store import RecordRow, Store
from tests.cli.conftest import Run, run  # noqa: F401  a command in this process
from tests.volunteers.join import found_cheap_run

NUMBER = 4


def opened(folder: Path, *, not_founder: bool = False) -> tuple[Signer, list[Event]]:
    told: list[Event] = []
    with Store.open(folder) as store:
        events = Events(SystemClock(), told.append)
        return open_signer(RunFolder(folder), store, events, not_founder=not_founder), told


@pytest.fixture
def older(tmp_path: Path) -> Path:
    """The folder of an older version: its numbers stand in its index alone."""
    folder = tmp_path / "older"
    with Store.open(folder) as store:
        for author, seq in ((NUMBER, 1), (NUMBER, 3), (5, 7)):
            record, _ = contribution(author, seq)
            store.add_records([RecordRow(id=record.id, author=record.author, seq=seq, wire=record.wire)])
    (folder / "identity.key").write_bytes(identity(NUMBER).secret)
    RunFolder(folder).set_genesis(GENESIS)
    with closing(sqlite3.connect(folder / "node.sqlite")) as database:
        database.execute("PRAGMA user_version = 2")
    return folder


def test_an_older_folder_gets_its_list_once(older: Path) -> None:
    signer, told = opened(older)
    assert (signer.identity, signer.last, told) == (identity(NUMBER), 3, [])
    assert not signer.meet([contribution(NUMBER, 1)[0], contribution(NUMBER, 3)[0]])
    assert opened(older)[0].last == 3
    identity(NUMBER).list_path(older).unlink()
    signer, (event,) = opened(older)
    assert signer.identity != identity(NUMBER) and signer.last == 0
    assert "new identity" in str(event)


def test_an_older_folder_without_its_index_gets_a_new_identity(older: Path) -> None:
    (older / "node.sqlite").unlink()
    assert opened(older)[0].identity != identity(NUMBER)
    assert opened(older)[1] == []  # said once


def test_the_founder_is_asked(tmp_path: Path, run: Run) -> None:  # noqa: F811
    folder = found_cheap_run(tmp_path / "founder").path
    founder = Identity.load_or_create(folder)
    founder.list_path(folder).unlink()
    code, _, said = run("join", folder, "--no-train", "--bind", "127.0.0.1:0")
    assert code == 7 and "is lost" in said and "--not-founder" in said and said.count("\n") == 1
    assert Identity.load_or_create(folder) == founder
    with pytest.raises(StoreError, match="take back what others contributed"):
        opened(folder)
    assert opened(folder, not_founder=True)[0].identity != founder


def test_a_new_identity_by_hand(older: Path, run: Run) -> None:  # noqa: F811
    with Store.open(older):
        assert run("identity", "new", older)[0] == 7
    code, told, _ = run("identity", "new", older)
    new = Identity.load_or_create(older)
    assert code == 0 and new.id.hex() in told and new != identity(NUMBER)
    assert (older / f"identity-{identity(NUMBER).id.hex()[:16]}.key").read_bytes() == identity(NUMBER).secret
    assert opened(older)[0].identity == new

    founder = found_cheap_run(older.parent / "founder").path
    code, _, said = run("identity", "new", founder)
    assert code == 7 and "--not-founder" in said
    assert run("identity", "new", founder, "--not-founder")[0] == 0
