"""A node can always be stopped and started again, and a damaged file in its folder is named or replaced."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace

import spikemesh
from spikemesh.diloco.attached_model import read_state_dict
from spikemesh.errors import StoreBusy, StoreCorrupt, TicketError
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.damage import find_damaged_files
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.restore.file import write_point
from spikemesh.run.restore.points import RestorePoint
from spikemesh.run.startup import load_ledger, open_node
from spikemesh.swarm.codec import decode_ticket
from spikemesh.swarm.store import Store
from spikemesh.utils.files.lock import folder_lock
from testbed.hang import wait_until
from tests.run.file_kinds import classify_files, damage_file
from tests.run.moderated import LOOPBACK, create_tiny_run, invite_guest, train
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory, text: Path) -> Path:
    """A node with one unsealed update. A validation point would seal it, which also writes a restore point."""
    path = tmp_path_factory.mktemp("runs") / "trained"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("spikemesh.swarm.roles.scorer.Scorer._is_due", lambda _: False)
        return train(create_tiny_run(path, text, rounds=1, name="original")).path


@pytest.fixture
def folder(trained: Path, tmp_path: Path) -> Path:
    return shutil.copytree(trained, tmp_path / "node")


@pytest.fixture
def doctor(run: Run, folder: Path) -> Callable[[], tuple[int, str]]:
    """Return a function that returns the doctor's exit code and its complaints about `folder`."""

    def call() -> tuple[int, str]:
        code, out, _ = run("doctor", folder, "--json")
        return code, " ".join(one["message"] for one in json.loads(out)["findings"] if one["state"] != "ok")

    return call


def read_log(folder: Path) -> str:
    """Start and stop the node, and return what it has logged."""
    events: list[Any] = []
    train(folder, on_event=events.append)
    return "\n".join(map(str, events))


def test_second_join_names_the_call_that_stops_the_first(folder: Path) -> None:
    node = spikemesh.join(folder, train=False)
    with pytest.raises(StoreBusy, match="this process is already running") as error:
        spikemesh.join(folder / ".." / "node")
    assert f"spikemesh.open({str(folder)!r}).leave()" in str(error.value)
    with spikemesh.open(folder):
        pass
    address = decode_ticket(node.ticket).peers[0].addresses[0]
    spikemesh.open(folder).leave()
    assert not RunFolder(folder).is_running
    spikemesh.join(folder, bind=address).leave()  # The port is free again, although `node` still exists.


def test_leave_raises_if_another_process_runs_the_node(folder: Path) -> None:
    spikemesh.open(folder).leave()
    with folder_lock(folder), pytest.raises(StoreBusy, match="another process"):
        spikemesh.open(folder).leave()


def test_node_survives_a_change_of_directory(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder.parent)
    with spikemesh.join("node", train=False) as node:
        monkeypatch.chdir(folder)
        assert node.ticket and node.name == "original"


def test_inessential_files_are_replaced(folder: Path, doctor: Any) -> None:
    names = ("status.json", "dataset.json", "position.json", "peers.json", "pause.json", "port", "ticket")
    for path in (*(folder / name for name in names), folder / "events.jsonl", *folder.glob("data-cache/*")):
        path.write_bytes(b'{"\xff')
    assert doctor()[0] == 0
    train(folder)


@pytest.mark.parametrize(
    ("name", "key"), [("status.json", "run_name"), ("dataset.json", "data"), ("position.json", "dataset")]
)
def test_invalid_utf8_in_a_value_is_tolerated(folder: Path, name: str, key: str) -> None:
    data = json.dumps(json.loads((folder / name).read_text()) | {key: "DAMAGE"}).encode()
    (folder / name).write_bytes(data.replace(b"DAMAGE", b"\xff"))
    train(folder)


@pytest.mark.parametrize("name", ["identity.key", "invite.key", "admin key"])
def test_doctor_and_join_name_a_truncated_key(
    folder: Path, doctor: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SPIKEMESH_ADMIN_KEYS", str(folder.parent))
    path = spikemesh.open(folder).admin_key_path if name == "admin key" else folder / name
    path.write_bytes(b"short")
    (folder / "backup" / "invite.key").unlink()
    code, complaints = doctor()
    assert code == 6 and str(path) in complaints
    with pytest.raises(StoreCorrupt, match=path.name):
        train(folder)


def test_lost_identity_is_replaced_only_on_request(folder: Path, doctor: Any, run: Run) -> None:
    (folder / "identity.key").unlink()
    code, complaints = doctor()
    assert code == 6 and "identity.key is missing or damaged" in complaints
    code, out, _ = run("config", folder, "--new-identity")
    assert code == 0 and "admin sealer" in out
    assert "identity.key" not in read_log(folder)
    assert run("config", folder, "--new-identity")[0] == 0
    assert "identity.key" not in read_log(folder), "renewing an intact key is no damage either"


def test_ticket_is_valid_or_names_the_damaged_file(folder: Path) -> None:
    invite = (path := folder / "invite.key").read_bytes()
    with spikemesh.join(folder, train=False) as node:
        for damage in (lambda: path.write_bytes(bytes(32)), path.unlink):
            damage()
            assert decode_ticket(node.ticket).invite == invite
        (folder / "ticket").write_bytes(b"\xff")
        with pytest.raises(StoreCorrupt, match="ticket is damaged"):
            node.get_ticket()


def test_changed_genesis_is_named_and_can_be_restored(folder: Path, trained: Path, doctor: Any, run: Run) -> None:
    path = folder / "genesis.msgpack"
    (folder / "backup" / path.name).unlink()
    path.write_bytes(path.read_bytes().replace(b"original", b"origimal"))
    for code, *_, message in (doctor(), run("generate", folder), run("join", folder, "--no-train")):
        assert code == 6 and f"{path} does not match" in message
    path.unlink()
    for command in ("join", "init"):  # A new run in this folder would destroy the old one.
        code, _, err = run(command, folder)
        assert code == 3 and f"{path} is missing" in err
    peer = shutil.copytree(trained, folder.with_name("peer"))
    assert run("config", peer, "--new-identity")[0] == 0
    with spikemesh.join(peer, train=False) as node:
        with pytest.raises(TicketError, match="different run"):
            RunFolder(folder).require_joinable(bytes(32))
        spikemesh.join(node.ticket, folder, train=False).leave()
    assert spikemesh.generate(folder) == spikemesh.generate(trained)


def test_damaged_training_state_is_named_and_replaced(folder: Path, doctor: Any) -> None:
    for path in (folder / "optimizer").iterdir():
        path.write_bytes(path.read_bytes()[:-1])
    code, complaints = doctor()
    assert code == 0 and str(folder / "optimizer") in complaints
    assert str(folder / "optimizer") in read_log(folder)


def test_doctor_loads_the_dataset_like_join(folder: Path, doctor: Any) -> None:
    (data := folder.with_name("data.txt")).write_text("words of my own, again and again\n" * 400)
    train(folder, data=data)
    data.write_text("something else entirely\n" * 400)
    code, complaints = doctor()
    assert code == 8 and "now holds a different dataset" in complaints


def test_each_damaged_restore_point_is_named_by_doctor_join_and_status(folder: Path, doctor: Any, run: Run) -> None:
    paths = [RestorePoint(folder, number, time_s=number).path for number in (1, 2, 3)]
    with Store.open(folder) as store:
        genesis = RunFolder(folder).read_genesis()
        ledger = load_ledger(store, genesis, np.zeros(genesis.num_coordinates, np.float32), NodeConfig())
        assert "none yet" in run("status", folder)[1]
        for path in paths:
            write_point(path, ledger.replica, 1 << 20)
    damage_file(paths[0], "flip")
    damage_file(paths[1], "truncate")
    events: list[Any] = []
    with spikemesh.join(folder, train=False, on_event=events.append) as node:
        wait_until(lambda: bool(node.statistics().damaged_restore_points), lambda: events)
    for output in (doctor()[1], " ".join(map(str, events))):
        assert [f"{path} is damaged" in output for path in paths] == [True, True, False]
    listed = json.loads(run("status", folder, "--json")[1])["restore_points"]
    assert [entry["num_updates"] for entry in listed] == [None, None, 1]


def test_notices_of_a_stopped_worker_last_until_an_update_is_removed(folder: Path) -> None:
    admin = spikemesh.open(folder)
    stats = admin.statistics()
    notices = (Notice.warning(Code.LOSS_RISEN, "the loss has risen"),)
    RunFolder(folder).write_statistics(replace(stats, worker=replace(stats.worker, notices=notices)))
    admin.invite("ada")
    assert admin.statistics().worker.notices == notices
    admin.retract([admin.log()[-1].id])
    assert admin.statistics().worker.notices == ()


def test_node_that_stops_at_once_saves_its_status(folder: Path, run: Run) -> None:
    async def open_and_close(node: RunFolder) -> None:
        async with open_node(node, node.read_config(), model=LANGUAGE_MODEL, contact=None):
            pass

    # This also fails if a trained folder has a kind of file whose damage is not tested.
    (delta,) = (path for path, kind in classify_files(folder).items() if kind == "tail delta")
    (folder / delta).unlink()
    assert run("config", folder, "--new-identity")[0] == 0
    asyncio.run(open_and_close(RunFolder(folder)))
    status = json.loads(run("status", folder, "--json")[1])
    assert (status["id"], status["num_updates"]) == (RunFolder(folder).read_node_id().hex(), 0)
    assert status["worker"]["round"] > 0, "the figures of the last start are kept"
    assert status["worker"]["state"] == "starting", "the lost update has returned its tokens to the budget"


def test_doctor_takes_the_bucket_that_a_ticket_leaves_out(text: Path, tmp_path: Path, run: Run) -> None:
    ticket = create_tiny_run(tmp_path / "founder", text, buckets=[tmp_path / "shared"]).ticket
    command = ("doctor", ticket, "--folder", tmp_path / "new", "--set=bind=127.0.0.1:0", "--set=relay=none")
    assert run(*command)[0] == 3
    assert run(*command, f"--set=bucket={tmp_path / 'shared'}")[0] == 0


def test_attached_run_continues_with_its_buffers_and_its_options(tmp_path: Path, run: Run) -> None:
    old = RunFolder(tmp_path / "old")
    new = RunFolder(tmp_path / "new")
    model = torch.nn.Sequential(torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.BatchNorm1d(4))
    optimizer = torch.optim.AdamW(model[1].parameters())
    with spikemesh.attach(model, optimizer, old.path, sync_every=1, options={"bind": "127.0.0.1:0", "name": "ada"}):
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
    assert run("init", new.path, "--from", old.path)[0] == 0
    assert new.read_config().name == "ada" and not list(find_damaged_files(new))
    old_state = read_state_dict(old, read_merged_weights(old.path))
    new_state = read_state_dict(new, read_merged_weights(new.path))
    assert new_state.keys() == model.state_dict().keys()
    np.testing.assert_equal(new_state, old_state)


def test_member_without_training_combines_guests_updates_once_it_is_an_aggregator(text: Path, tmp_path: Path) -> None:
    admin = create_tiny_run(tmp_path / "founder", text, rounds=1, public=True)
    events: list[Any] = []
    with spikemesh.join(admin, train=False):
        ticket = admin.invite("ada")
        options = {"eval-data": str(text)}
        aggregator = spikemesh.join(
            ticket, tmp_path / "aggregator", train=False, on_event=events.append, options=options, **LOOPBACK
        )
        guest = invite_guest(admin, tmp_path / "guest")
        admin.add_aggregator(RunFolder(aggregator.path).read_node_id().hex())
        wait_until(lambda: any(event.code == Code.SEALER_ROLE_GAINED for event in events), lambda: events)
    with aggregator:
        train(aggregator.get_ticket(invite=False), guest, data=text)
    assert {len(entry.guests) for entry in aggregator.log()} == {1}
