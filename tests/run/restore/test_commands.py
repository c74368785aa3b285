"""Using restore points through the command line and the Python API, with real nodes."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.numpy import load_file
from torch.nn.utils import prune

import spikemesh
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import require_admin_key
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.run.restore.points import HOUR_S, RestorePoint
from spikemesh.run.startup import connect_to_run, open_node
from spikemesh.swarm.crdt import Manifest
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import get_blob_path
from testbed.hang import HANG_S, wait_until
from testbed.simulator.fixtures import peer_id
from tests.run.moderated import LOOPBACK, PoisonedRun
from tests.run.restore.keeping import make_disguised_erasure, make_wrong_sum
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

Forge = Callable[[Ledger, Identity], Manifest]


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory, text: Path) -> PoisonedRun:
    """A run whose only restore point has the founder's two updates, because the invite has caused it.

    A node saves another point once the hour has changed. This one is dated back, so that tests always meet that case.
    """
    template = PoisonedRun.create(tmp_path_factory.mktemp("restore") / "run", text)
    *older, point = spikemesh.open(template.path).restore_points()
    for other in older:
        other.path.unlink()
    earlier = RestorePoint(point.folder, point.number, point.time_s - HOUR_S, is_pinned=False)
    point.path.rename(earlier.path)
    return template


def send_manifests(path: Path, forges: list[Forge]) -> None:
    """Start the node in `path`, and sign each manifest once a member that it knows has adopted the one before."""
    folder = RunFolder(path)
    key = require_admin_key(folder.read_genesis())
    config = replace(folder.read_config(), train=False)

    async def attack() -> None:
        async with open_node(folder, config, model=LANGUAGE_MODEL, contact=None) as session, asyncio.timeout(HANG_S):
            node = session.node
            running = asyncio.ensure_future(node.run())
            await connect_to_run(session, None)
            for forge in forges:
                await node.admission.change(node.ledger.adopt, forge(node.ledger, key))
                while node.find_members() and not node.has_delivered():
                    await node.sync_with([peer.address for peer in node.find_members()])
                    await asyncio.sleep(0.005)
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    asyncio.run(attack())


def join_member(founder: Path, folder: Path) -> spikemesh.Run:
    """Start a member that has the founder's model, and that the founder's folder remembers."""
    with spikemesh.join(founder, train=False) as admin:
        member = spikemesh.join(admin.ticket, folder, train=False, **LOOPBACK)
        wait_until(lambda: read_records(folder) == read_records(founder), lambda: "the member lacks updates")
        wait_until(RunFolder(founder).read_peers, lambda: "the founder has saved no peer")
    return member


def test_a_member_starts_a_new_run_after_a_stolen_key_has_erased_the_model(
    template: PoisonedRun, tmp_path: Path, run: Run
) -> None:
    stolen = template.copy(tmp_path / "stolen").path
    trained = read_merged_weights(stolen)
    with join_member(stolen, tmp_path / "member") as member:
        send_manifests(stolen, [make_wrong_sum, *[make_disguised_erasure] * 100])
        assert read_records(member.path) == read_records(stolen)
    assert not np.array_equal(read_merged_weights(member.path).theta, trained.theta)

    entries = json.loads(run("status", member.path, "--json")[1])["restore_points"]
    pin = next(entry for entry in entries if entry["is_pinned"])
    assert pin["num_updates"] == 5
    assert pin["path"] in run("status", member.path)[1]
    code, _, err = run("init", tmp_path / "new", "--from", pin["path"])
    assert code == 0, err
    assert np.array_equal(read_merged_weights(tmp_path / "new").theta, trained.theta)

    assert "released" in run("config", member.path, "--release-pins")[1]
    assert not any(point.is_pinned for point in member.restore_points())


def test_rollback_to_a_restore_point_needs_no_deltas(template: PoisonedRun, tmp_path: Path, run: Run) -> None:
    admin = spikemesh.open(template.copy(tmp_path / "admin").path)
    (point,) = admin.restore_points()
    admin.sync()
    for record in read_records(admin.path):
        next(admin.path.glob(f"blobs/*/{record.body.delta_hash.hex()}")).unlink()
    code, _, err = run("admin", "rollback", admin.path, template.poison, "--yes")
    assert code == 12 and "restore points" in err

    with join_member(admin.path, tmp_path / "member") as member:
        code, out, _ = run("admin", "rollback", admin.path, point.path)
        assert code == 12 and "this removes 3 updates" in out and "bpb afterward" in out
        assert read_records(admin.path).num_visible == 5
        outcome = admin.rollback(point.path)
        assert (outcome.is_delivered, outcome.num_updates) == (True, 2)
        assert outcome.pin == str(admin.restore_points()[-1].path)
        assert read_merged_weights(member.path).digest.hex() == point.read_summary().digest

    # The rollback has pinned the model that it replaced, so it can be undone, also on a running node.
    with spikemesh.join(admin.path, train=False):
        assert admin.rollback(admin.restore_points()[-1].path).num_restored_updates == 3
    assert read_merged_weights(admin.path).digest == read_merged_weights(template.path).digest


def test_a_members_file_is_evaluated_and_restored_by_a_running_node(
    template: PoisonedRun, tmp_path: Path, run: Run
) -> None:
    admin = spikemesh.open(template.copy(tmp_path / "admin").path)
    shutil.rmtree(admin.path / "restore-points")
    (point,) = spikemesh.open(template.path).restore_points()
    sent = shutil.copy(point.path, tmp_path)
    with spikemesh.join(admin.path, train=False):
        preview = admin.rollback(sent, dry_run=True)
        assert preview.num_updates == 2 and preview.loss_after_nats < preview.loss_before_nats
        assert read_records(admin.path).num_visible == 5

        received = admin.path / "restore-points" / preview.restore_point
        sample = tmp_path / "sample.txt"
        sample.write_text("import os\n" * 20)
        assert len({spikemesh.evaluate(path, sample).bits_per_byte for path in (received, point.path)}) == 1
        assert run("admin", "rollback", admin.path, sent, "--yes")[0] == 0
    assert read_merged_weights(admin.path).digest.hex() == point.read_summary().digest
    assert received not in [own.path for own in admin.restore_points()]


def test_rollback_refuses_a_damaged_point(template: PoisonedRun, tmp_path: Path, run: Run) -> None:
    copy = template.copy(tmp_path / "admin")
    state = copy.read_state()
    (own,) = spikemesh.open(copy.path).restore_points()
    own.path.write_bytes(own.path.read_bytes()[:-1])
    code, _, err = run("admin", "rollback", copy.path, own.path, "--yes")
    assert code != 0 and "is damaged" in err
    assert copy.read_state() == state
    assert "damaged" in run("status", copy.path)[1]


def test_a_restore_point_can_be_used_like_a_model_file(template: PoisonedRun, tmp_path: Path, run: Run) -> None:
    (point,) = spikemesh.open(template.path).restore_points()
    out = tmp_path / "model.safetensors"
    assert "the model has 2 updates" in run("export", point.path, "-o", out)[1]
    sample = tmp_path / "sample.txt"
    sample.write_text("import os\n" * 20)
    loss = spikemesh.evaluate(point.path, sample).bits_per_byte
    # The C runtime scores the file, and rounds differently than the torch module.
    assert loss == pytest.approx(spikemesh.evaluate(out, sample).bits_per_byte, rel=1e-3)
    assert loss != pytest.approx(spikemesh.evaluate(template.path, sample).bits_per_byte, rel=1e-2)


def test_a_misused_restore_point_gets_advice_that_works(template: PoisonedRun, tmp_path: Path, run: Run) -> None:
    path = template.copy(tmp_path / "admin").path
    (point,) = spikemesh.open(path).restore_points()
    out = tmp_path / "model.safetensors"
    for words in (("inspect", point.path), ("merge", point.path, point.path, "-o", out)):
        assert f"Export it first with `spikemesh export {point.path}`" in run(*words)[2]
    for name in ("backup.zip", point.path.name):
        backup = shutil.copy(point.path, tmp_path / name)
        for words in (("eval", backup, "--data", __file__), ("export", backup, "-o", out)):
            assert "restore-points/copy.zip" in run(*words)[2]
    copied_back = shutil.copy(tmp_path / "backup.zip", point.path.with_name("copy.zip"))
    assert run("export", copied_back, "-o", out)[0] == 0
    assert "this removes 3 updates" in run("admin", "rollback", path, copied_back)[1]


def test_a_lone_admin_without_blobs_is_told_to_start_a_new_run(template: PoisonedRun, tmp_path: Path, run: Run) -> None:
    admin = spikemesh.open(template.copy(tmp_path / "admin").path)
    admin.sync()
    point = admin.restore_points()[-1]
    initial_weights = RunFolder(admin.path).read_genesis().init_hash.hex()
    for blob in admin.path.glob("blobs/*/*"):
        if blob.name != initial_weights:
            blob.unlink()
    assert f"spikemesh join {admin.path}" in run("admin", "rollback", admin.path, point.path, "--yes")[2]
    for command in (("join", admin.path), ("export", admin.path, "-o", tmp_path / "model.safetensors")):
        assert f"spikemesh init NEW_FOLDER --from {point.path}" in run(*command)[2]
    assert run("init", tmp_path / "new", "--from", point.path)[0] == 0


def make_model() -> torch.nn.Module:
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
    prune.custom_from_mask(model[0], "weight", torch.arange(32).reshape(8, 4) % 3 > 0)
    return model


def test_an_attached_model_continues_from_a_restore_point(tmp_path: Path, run: Run) -> None:
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    options = {"bind": "127.0.0.1:0"}
    with spikemesh.attach(model, optimizer, tmp_path / "old", sync_every=2, options=options):
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.randn(16, 4)).square().mean().backward()
            optimizer.step()
    send_manifests(tmp_path / "old", [make_wrong_sum])
    pin = spikemesh.open(tmp_path / "old").restore_points()[-1].path

    assert run("export", pin, "-o", tmp_path / "model.safetensors")[0] == 0
    exported = load_file(tmp_path / "model.safetensors")
    assert np.array_equal(exported["2.weight"], model[2].weight.detach().numpy())
    assert run("init", tmp_path / "new", "--from", pin, "--preset", "tiny")[0] == 2
    assert run("init", tmp_path / "new", "--from", pin, "--relay", "none")[0] == 0
    spikemesh.create(tmp_path / "library", init_from=pin, relay="none")
    assert {RunFolder(tmp_path / name).read_config().relay for name in ("new", "library")} == {"none"}
    shutil.rmtree(tmp_path / "old")

    continued = make_model()
    with spikemesh.attach(continued, torch.optim.AdamW(continued.parameters()), tmp_path / "new", options=options):
        pass
    inputs = torch.randn(5, 4)
    assert torch.equal(continued.eval()(inputs), model.eval()(inputs))


def test_the_admin_is_told_of_buffers_that_a_reset_cannot_recompute(tmp_path: Path) -> None:
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with spikemesh.attach(model, optimizer, tmp_path, sync_every=2, options={"bind": "127.0.0.1:0"}):
        for _ in range(4):
            optimizer.zero_grad()
            model(torch.randn(16, 4)).square().mean().backward()
            optimizer.step()
    admin = spikemesh.open(tmp_path)
    admin.sync()
    trained = read_merged_weights(tmp_path)
    names = tuple(sorted(trained.buffers.arrays))
    *earlier, last = trained.records
    assert not admin.retract([last.id.hex()], dry_run=True).lost_buffers

    # Without the earlier deltas, a retraction has nothing to go back to.
    for record in earlier:
        get_blob_path(tmp_path / "blobs", record.body.delta_hash).unlink()
    preview = admin.retract([last.id.hex()], dry_run=True)
    assert preview.lost_buffers == names and "3 buffers" in preview.risks["lost buffers"]

    # A new folder has no deltas at all.
    delta_path = get_blob_path(tmp_path / "blobs", last.body.delta_hash)
    delta = delta_path.read_bytes()
    delta_path.unlink()
    admin.add_sealer(peer_id(1).hex())
    outcome = admin.remove_sealer(Identity.load_or_create(tmp_path).id.hex())
    assert outcome.unchecked_buffers == names and "unchecked buffers" in outcome.risks
    assert outcome.pin is None and read_merged_weights(tmp_path).digest == trained.digest

    delta_path.write_bytes(delta)
    outcome = admin.retract([last.id.hex()])
    assert outcome.lost_buffers == names and not read_merged_weights(tmp_path).buffers.arrays
    assert read_merged_weights(Path(outcome.pin)).digest == trained.digest
