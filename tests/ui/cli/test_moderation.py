"""Tests of the commands that inspect and moderate a run, and of their Python equivalents."""

from __future__ import annotations

import contextlib
import io
import json
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import spikemesh
from spikemesh.errors import ModerationError
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE, require_admin_key
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.swarm.codec import decode_ticket
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.roles.scorer import Scorer
from spikemesh.swarm.transport import PeerAddress
from testbed.hang import HANG_S, wait_until
from testbed.simulator.fixtures import make_delta, make_proof, peer_id
from testbed.volunteers.join import create_fake_run
from tests.run.moderated import BOB, DESKTOP, LAPTOP, LOOPBACK, PoisonedRun, add_update, make_noise, set_options
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long

MODERATION_ERROR = 12
KEYS = {index: peer_id(index).hex() for index in (LAPTOP, DESKTOP, BOB)}


@pytest.fixture(scope="module")
def template(tmp_path_factory: pytest.TempPathFactory, text: Path) -> PoisonedRun:
    return PoisonedRun.create(tmp_path_factory.mktemp("poisoned") / "run", text)


@pytest.fixture
def stopped(template: PoisonedRun, tmp_path: Path) -> PoisonedRun:
    return template.copy(tmp_path / "run")


@pytest.fixture(autouse=True)
def no_scoring(monkeypatch: pytest.MonkeyPatch) -> None:
    """A running sealer would sign a manifest for each validation point, while these tests compare its manifests."""
    monkeypatch.setattr(Scorer, "_is_due", lambda _: False)


@pytest.fixture(params=["stopped", "running"])
def poisoned(request: pytest.FixtureRequest, stopped: PoisonedRun) -> Iterator[PoisonedRun]:
    with spikemesh.join(stopped.path, train=False) if request.param == "running" else contextlib.nullcontext():
        yield stopped
        assert RunFolder(stopped.path).is_running == (request.param == "running")
    assert not [*stopped.path.glob("commands/*")]


def run_json(run: Run, *arguments: str | Path) -> Any:
    code, out, err = run(*arguments, "--json")
    assert code == 0, err
    return json.loads(out)


def to_json(value: object) -> Any:
    return json.loads(msgspec.json.encode(value))


def get_roles(path: Path) -> list[str]:
    roles = {member.key: member.role for member in spikemesh.open(path).members().members}
    return [roles[key] for key in KEYS.values()]


def get_states(path: Path) -> list[str]:
    return [entry.state for entry in spikemesh.open(path).log()]


def type_answer(monkeypatch: pytest.MonkeyPatch, answer: str) -> None:
    monkeypatch.setattr("spikemesh.ui.cli.render.moderation.is_terminal", lambda _: True)
    monkeypatch.setattr(sys, "stdin", io.StringIO(answer))


# Inspecting


def test_members_lists_who_contributes_what(stopped: PoisonedRun, run: Run) -> None:
    result = run_json(run, "admin", "members", stopped.path)
    assert result == to_json(spikemesh.open(stopped.path).members())
    assert [(m["name"], m["role"], m["invite"], m["num_updates"], m["num_tokens"]) for m in result["members"]] == [
        ("founder", "sealer", "default", 2, 2 * 4 * 4 * 32),
        ("laptop", "member", "alice", 1, 100),
        ("", "member", "alice", 1, 20),
        ("[/red]bob", "member", "default", 1, 3),
    ]
    code, out, _ = run("admin", "members", stopped.path)
    assert code == 0 and "active invites: default, alice" in out and all(key[:10] in out for key in KEYS.values())
    assert f"sealers: {result['members'][0]['key'][:10]}\n" in out


def test_log_lists_updates_and_marks_unverified_losses(stopped: PoisonedRun, run: Run) -> None:
    entries = run_json(run, "admin", "log", stopped.path)
    assert entries == to_json(spikemesh.open(stopped.path).log())
    assert tuple(entry["id"] for entry in entries) == stopped.ids
    assert [entry["worker"] for entry in entries[2:]] == [*KEYS.values()]
    assert entries[0]["loss_change_nats"] < 0 < entries[0]["time_s"] and entries[0]["num_bytes"] > 0
    assert run_json(run, "admin", "log", stopped.path, "-n", "2") == entries[-2:]
    code, out, _ = run("admin", "log", stopped.path)
    row = next(line for line in out.splitlines() if line.startswith(stopped.poison[:10]))
    assert code == 0 and "alice" in row and "-0.721*" in row and "* as reported by the worker" in out


def test_measured_log_exposes_the_lying_update(poisoned: PoisonedRun, run: Run) -> None:
    before = poisoned.read_state()
    entries = run_json(run, "admin", "log", poisoned.path, "--measure")
    changes = [entry["loss_change_nats"] for entry in entries]
    assert {entry["loss_source"] for entry in entries} == {"this node"}
    assert changes[3] == max(changes) > 1 and changes[0] < 0 and abs(changes[2]) < 0.05
    assert entries[3]["loss_nats"] == pytest.approx(entries[2]["loss_nats"] + changes[3])
    assert to_json(spikemesh.open(poisoned.path).log(1, measure=True)) == entries[-1:]
    code, out, _ = run("admin", "log", poisoned.path, "--measure", "-n", "1")
    assert code == 0 and "loss (bpb)" in out and "*" not in out and poisoned.read_state() == before


def test_new_run_has_an_empty_log_and_one_member(tmp_path: Path, run: Run) -> None:
    path = create_fake_run(tmp_path).path
    assert (
        run("admin", "log", path)[:2] == (0, "this node has no updates yet\n")
        and run_json(run, "admin", "log", path) == []
    )
    assert [member["role"] for member in run_json(run, "admin", "members", path)["members"]] == ["sealer"]


# Invites and tickets


def test_invite_prints_a_ticket_with_a_new_open_invite(poisoned: PoisonedRun, run: Run) -> None:
    code, out, err = run("admin", "invite", poisoned.path, "carol")
    assert code == 0 and "the other nodes receive it while" in err
    tickets = {"carol": out, "erin": spikemesh.open(poisoned.path).invite("erin")}
    roster = read_records(poisoned.path).roster
    for name, ticket in tickets.items():
        decoded = decode_ticket(ticket)
        invite = roster.invites[Identity(decoded.invite or b"").id]
        assert invite.name == name and roster.is_invite_active(invite.key)
        assert roster.sealers == {decoded.peers[0].id}


def test_ticket_carries_the_chosen_invite(stopped: PoisonedRun, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def get_invite_name(*options: str) -> str | None:
        secret = decode_ticket(run("ticket", stopped.path, *options)[1]).invite
        return secret and read_records(stopped.path).roster.invites[Identity(secret).id].name

    with spikemesh.join(stopped.path, train=False) as node:
        options = [(), ("--invite", "alice"), ("--no-invite",)]
        assert [get_invite_name(*words) for words in options] == ["default", "alice", None]
        tickets = [node.ticket, node.get_ticket("alice"), node.get_ticket(False)]
        assert [run("ticket", stopped.path, *words)[1].strip() for words in options] == tickets
        assert run("ticket", stopped.path, "--invite", "alice", "--no-invite")[0] == 2
        assert run("ticket", stopped.path, "--invite", "nobody")[:2] == (MODERATION_ERROR, "")
        with monkeypatch.context() as patch:
            patch.setenv(ADMIN_KEYS_VARIABLE, str(stopped.path / "nowhere"))
            assert get_invite_name("--invite", "default") == "default"
            assert run("ticket", stopped.path, "--invite", "alice")[:2] == (MODERATION_ERROR, "")
        node.ban(invite="default")
        code, out, err = run("ticket", stopped.path)
        assert (code, out) == (MODERATION_ERROR, "") and "revoked" in err


# Bans


def test_banning_a_key_keeps_its_work_and_the_invites_other_users(poisoned: PoisonedRun, run: Run) -> None:
    _, digest = poisoned.read_state()
    code, out, _ = run("admin", "ban", poisoned.path, KEYS[DESKTOP][:6].upper(), "--yes")
    assert code == 0 and "revoked the invite alice" in out and f"stay members: {KEYS[LAPTOP][:10]}" in out
    assert get_roles(poisoned.path) == ["member", "banned", "member"] and poisoned.read_state()[1] == digest
    assert spikemesh.open(poisoned.path).members().revoked_invites == ("alice",)
    assert f"excluded {KEYS[LAPTOP][:10]}\n" in run("admin", "ban", poisoned.path, "--invite", "alice", "--yes")[1]
    assert get_roles(poisoned.path) == ["revoked", "banned", "member"]


def test_banning_an_invite_can_retract_its_work(poisoned: PoisonedRun) -> None:
    handle = spikemesh.open(poisoned.path)
    before = poisoned.read_state()
    preview = handle.ban(invite="alice", retract=True, dry_run=True)
    assert not preview.is_signed and poisoned.read_state() == before
    outcome = handle.ban(invite="alice", retract=True)
    assert outcome == msgspec.structs.replace(preview, is_signed=True)
    assert (outcome.removed_updates, outcome.num_removed_tokens) == (poisoned.ids[2:4], 120)
    assert set(outcome.excluded_keys) == {KEYS[LAPTOP], KEYS[DESKTOP]} and not outcome.kept_keys
    assert get_states(poisoned.path) == ["merged", "merged", "retracted", "retracted", "merged"]


def test_banning_the_default_invite_keeps_the_founder_and_its_work(stopped: PoisonedRun) -> None:
    outcome = spikemesh.open(stopped.path).ban(invite="default", retract=True)
    assert (outcome.excluded_keys, outcome.removed_updates) == ((KEYS[BOB],), stopped.ids[4:])
    assert spikemesh.open(stopped.path).members().members[0].role == "sealer"


# Retractions and rollbacks


def test_retraction_is_exact(poisoned: PoisonedRun, run: Run) -> None:
    outcome = spikemesh.open(poisoned.path).retract([poisoned.poison[:10]])
    assert outcome.is_signed and outcome.removed_updates == (poisoned.poison,)
    assert outcome.loss_after_nats < outcome.loss_before_nats - 1
    assert get_states(poisoned.path) == ["merged", "merged", "merged", "retracted", "merged"]
    assert run("admin", "retract", poisoned.path, poisoned.ids[4], "--yes")[0] == 0
    assert poisoned.read_state()[1] == poisoned.digest_before_poison


def test_rollback_previews_the_loss_and_restores_the_earlier_state(poisoned: PoisonedRun, run: Run) -> None:
    handle = spikemesh.open(poisoned.path)
    before = poisoned.read_state()
    preview = handle.rollback(poisoned.poison, dry_run=True)
    assert poisoned.read_state() == before and not preview.is_signed and preview.is_rollback
    code, out, _ = run("admin", "rollback", poisoned.path, poisoned.poison[:4], "--yes")
    assert code == 0 and "removes 2 updates (23 tokens of training) and keeps 3" in out
    assert out.index("evaluation loss:") < out.index("removed 2 updates")
    assert "NO OTHER MEMBER HAS IT YET" in out
    assert poisoned.read_state()[1] == poisoned.digest_before_poison
    assert get_states(poisoned.path) == ["merged"] * 3 + ["rolled back"] * 2
    assert handle.log(3, measure=True)[0].loss_nats == pytest.approx(preview.loss_after_nats, abs=0.01)
    assert handle.rollback(poisoned.ids[0]).num_updates == 0
    assert handle.log(measure=True)[0].state == "rolled back"


@pytest.mark.parametrize("words", [("retract", "UPDATE"), ("rollback", "UPDATE"), ("ban", "KEY", "--retract")])
def test_removing_updates_needs_confirmation(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    folder = create_fake_run(tmp_path)
    set_options(tmp_path, LOOPBACK)
    values = {"UPDATE": add_update(folder, BOB, make_delta(0)).id.hex(), "KEY": KEYS[BOB]}
    command = ("admin", words[0], tmp_path, *(values.get(word, word) for word in words[1:]))
    monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
    code, out, err = run(*command)
    assert code == MODERATION_ERROR and "this removes 1 update" in out and "--yes" in err
    for answer in ("n\n", "\n", ""):
        type_answer(monkeypatch, answer)
        assert "Traceback" not in run(*command)[2]
    assert not read_records(tmp_path).roster.signed
    type_answer(monkeypatch, "y\n")
    assert run(*command)[0] == 0 and read_records(tmp_path).num_visible == 0


def test_preview_omits_the_loss_without_an_evaluator(
    stopped: PoisonedRun, run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    set_options(stopped.path, {"data": str(stopped.path.parent / "gone")})
    code, out, _ = run("admin", "rollback", stopped.path, stopped.poison)
    assert code != 0 and "removes 2 updates" in out and "bpb" not in out and "cannot measure" in caplog.text
    assert run("admin", "log", stopped.path, "--measure")[0] == 8
    outcome = spikemesh.open(stopped.path).rollback(stopped.poison)
    assert outcome.is_signed and outcome.loss_before_nats is outcome.loss_after_nats is None


def test_running_volunteer_trains_again_after_a_rollback(stopped: PoisonedRun) -> None:
    with spikemesh.join(stopped.path) as node:
        node.wait(HANG_S)
        node.rollback(stopped.ids[1])
        wait_until(lambda: len(node.log()) == 6, node.log)
    new = node.log()[-1]
    assert (new.name, new.round, new.state) == ("founder", 2, "merged") and new.loss_change_nats < 0


# Errors


def test_impossible_commands_change_nothing(poisoned: PoisonedRun, run: Run) -> None:
    handle = spikemesh.open(poisoned.path)
    handle.ban(KEYS[BOB], retract=True)
    before = poisoned.read_state()
    (founder,) = handle.members().sealers
    cases = {
        ("invite", "alice"): "has been used already",
        ("invite", "default"): "has been used already",  # The ban has revoked it.
        ("ban", "0123456789"): "no keys start with",
        ("ban", "alice"): "pass it as an invite (--invite)",
        ("ban", founder): "without a sealer",
        ("sealer", founder, "--remove"): "without a sealer",
        ("sealer", founder): "already a sealer",
        ("sealer", KEYS[BOB]): "which is permanent",
        ("sealer", KEYS[LAPTOP], "--remove", "--yes"): "is not a sealer",
        ("sealer", "0123456789"): "all 64 digits",
        ("ban", KEYS[BOB]): "already banned",
        ("ban", "--invite", "nobody"): "no invite named 'nobody'",
        ("retract", poisoned.poison, "0123456789", "--yes"): "no updates start with",
        ("retract", poisoned.poison[:3], "--yes"): "at least the first 4 hex digits",
        ("rollback", poisoned.ids[4], "--yes"): "has already been retracted",
    }
    for (name, *words), message in cases.items():
        code, out, err = run("admin", name, poisoned.path, *words)
        assert (code, out, err.count("\n")) == (MODERATION_ERROR, "", 1) and message in err, (name, words, err)
    for name, *words in (("ban",), ("ban", KEYS[BOB], "--invite", "alice"), ("invite", " "), ("invite", "a\nb")):
        assert run("admin", name, poisoned.path, *words)[0] == 2
    for call in (
        handle.ban,
        lambda: handle.retract([]),
        lambda: handle.retract(poisoned.poison),
        lambda: handle.log(0),
    ):
        with pytest.raises(ValueError):
            call()
    assert poisoned.read_state() == before


def test_ambiguous_prefix_is_refused(tmp_path: Path) -> None:
    create_fake_run(tmp_path)
    set_options(tmp_path, LOOPBACK)
    handle = spikemesh.open(tmp_path)
    for key in ("abcd" + "0" * 60, "abcd" + "1" * 60):  # A complete key can be banned before it has published.
        handle.ban(key)
    with pytest.raises(ModerationError, match="2 keys start with 'abcd'"):
        handle.ban("abcd", retract=True)


def test_only_the_admin_can_moderate(poisoned: PoisonedRun, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ADMIN_KEYS_VARIABLE, str(poisoned.path.parent / "no keys"))
    before = poisoned.read_state()
    key_path = spikemesh.open(poisoned.path).admin_key_path
    for name, *words in (
        ("invite", "carol"),
        ("ban", KEYS[BOB]),
        ("retract", poisoned.poison, "--yes"),
        ("rollback", poisoned.poison, "--yes"),
        ("sealer", KEYS[BOB]),
    ):
        code, out, err = run("admin", name, poisoned.path, *words)
        assert (code, out) == (MODERATION_ERROR, "") and f"no admin key at {key_path}" in err
    assert run("admin", "members", poisoned.path)[0] == run("admin", "log", poisoned.path)[0] == 0
    assert poisoned.read_state() == before and not key_path.parent.exists()


def test_node_that_started_without_the_admin_key_explains_it(
    stopped: PoisonedRun, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    key_path = spikemesh.open(stopped.path).admin_key_path
    monkeypatch.setenv(ADMIN_KEYS_VARIABLE, str(stopped.path.parent))
    with spikemesh.join(stopped.path, train=False) as node:
        assert node.sync().is_signed, "sealing needs no admin key"
        node.admin_key_path.write_bytes(bytes(32))
        assert "not this run's admin key" in run("admin", "invite", stopped.path, "carol")[2]
        shutil.copy(key_path, node.admin_key_path)
        with pytest.raises(ModerationError, match="Restart it"):
            node.invite("carol")
        with pytest.raises(ModerationError, match="Restart it"):
            node.ban(KEYS[BOB], dry_run=True)


def test_rollback_reaches_exactly_as_far_as_status_shows(tmp_path: Path, run: Run) -> None:
    folder = create_fake_run(tmp_path)
    set_options(tmp_path, {**LOOPBACK, "keep-gb": 0.0})
    ids = [add_update(folder, BOB, make_noise(folder, 0.01, seed)).id.hex() for seed in range(48)]
    assert "the model has 48 updates" in run("admin", "sync", tmp_path)[1]
    status = run_json(run, "status", tmp_path)
    before = read_merged_weights(tmp_path)
    reach = status["num_reversible"]
    assert 16 <= reach < 48 and status["unsealed_bytes"] == 0 < status["budget_bytes"]
    output = " ".join(run("status", tmp_path)[1].split())
    assert f"undo the last {reach} updates" in output and "disk budget" in output
    for words in (("retract", ids[-reach - 1]), ("rollback", ids[-reach - 1]), ("ban", KEYS[BOB], "--retract")):
        code, _, err = run("admin", words[0], tmp_path, *words[1:], "--yes")
        assert code == MODERATION_ERROR and "keep-gb" in err
    assert read_records(tmp_path).digest == before.records.digest
    assert spikemesh.open(tmp_path).rollback(ids[-reach]).num_updates == 48 - reach


# Syncing


def test_sync_seals_once(poisoned: PoisonedRun, run: Run) -> None:
    _, digest = poisoned.read_state()
    code, out, _ = run("admin", "sync", poisoned.path)
    assert code == 0 and "reached nobody; the model has 5 updates" in out and "signed;" in out
    assert not read_records(poisoned.path).tail and poisoned.read_state()[1] == digest
    assert not spikemesh.open(poisoned.path).sync().is_signed


def test_sync_fails_if_its_bucket_is_unreachable_and_warns_if_it_is_empty(
    stopped: PoisonedRun, run: Run, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = RunFolder(stopped.path)
    bucket = tmp_path / "bucket"
    folder.write_config(folder.read_config().with_options({"bucket": [str(bucket)]}))
    assert run("admin", "sync", stopped.path)[0] == 0 and "check that it is mounted" in caplog.text
    shutil.rmtree(bucket / folder.read_run_id().hex())
    (bucket / folder.read_run_id().hex()).touch()
    code, out, err = run("admin", "sync", stopped.path)
    assert code == 4 and "reached nobody" in out and "none of this node's peers and buckets" in err


def test_named_invite_lists_other_members_even_while_this_node_is_stopped(stopped: PoisonedRun) -> None:
    """A follower must not get its key or its relay into the ticket."""
    folder = RunFolder(stopped.path)
    follower = PeerAddress(id=bytes(32), addresses=("127.0.0.1:9",), relay_url="https://follower.example/")
    peers = tuple(PeerAddress(id=peer_id(n), addresses=(f"127.0.0.1:{n}",)) for n in (11, 12, 13))
    invite = require_admin_key(folder.read_genesis()).derive_invite("alice")
    proofs = {peer_id(n): make_proof(n, invite, folder.read_run_id()) for n in (11, 12, 13)}
    folder.write_peers((follower, *peers), proofs)
    ticket = decode_ticket(spikemesh.open(stopped.path).get_ticket("alice"))
    assert [peer.id for peer in ticket.peers] == [peer.id for peer in peers[:2]] and ticket.invite is not None


def test_python_commands_expect_ids_and_not_log_entries(stopped: PoisonedRun) -> None:
    handle = spikemesh.open(stopped.path)
    for command in (handle.rollback, handle.retract, handle.ban):
        with pytest.raises(ValueError, match="expected hex digits"):
            command(handle.log()[-1])  # type: ignore[arg-type]


def test_a_new_key_seals_once_the_admin_has_named_it(stopped: PoisonedRun, run: Run) -> None:
    assert run("config", stopped.path, "--new-identity")[0] == 0
    key = Identity.load_or_create(stopped.path).id.hex()
    assert not spikemesh.open(stopped.path).sync().is_signed
    assert key in run("admin", "sealer", stopped.path, key)[1]
    assert spikemesh.open(stopped.path).sync().is_signed
    assert read_records(stopped.path).manifest.body.signer.hex() == key


def test_command_on_a_stopped_node_keeps_its_options_and_training_status(stopped: PoisonedRun, run: Run) -> None:
    folder = RunFolder(stopped.path)
    config = folder.read_config()
    assert run("admin", "sync", stopped.path)[0] == 0 and folder.read_config() == config
    assert "merged model" in run("status", stopped.path)[1]


def test_status_of_a_stopped_node_forgets_the_training_that_was_rolled_back(stopped: PoisonedRun) -> None:
    handle = spikemesh.open(stopped.path)
    handle.rollback(stopped.ids[1])
    stats = handle.statistics()
    assert stats.worker.round == 1 and stats.worker.state != "done" and stats.worker.held_out_loss is None
    assert max(point.num_updates for point in stats.dataset.loss_curve_nats) <= 1
