"""Tests of the commands that approve guests, open a run and ban many keys."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

import spikemesh
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.recover.backup_file import get_backup_file_path, read_backup_file
from spikemesh.swarm.codec.codes import format_code
from spikemesh.swarm.crdt.guest_list import derive_code
from testbed.hang import HANG_S, wait_until
from testbed.simulator.fixtures import make_aggregate_update, make_entry, peer_id
from tests.run.moderated import LOOPBACK, create_tiny_run, join_elsewhere, make_noise, open_stopped_ledger, set_options
from tests.ui.cli.conftest import Run

pytestmark = pytest.mark.long


def test_guests_are_banned_by_their_name_credit_age_and_standing(tmp_path: Path, text: Path, run: Run) -> None:
    admin = create_tiny_run(tmp_path / "admin", text, public=True, rounds=100)
    folder = RunFolder(admin.path)
    admin.add_aggregator(peer_id(1).hex())
    ada, bo, friend, *bots = (peer_id(100 + number) for number in range(103))
    admin.invite_guest("friend", friend.hex())
    old = [make_entry(key, 1, name="old", num_tokens=500, is_established=True) for key in (ada, bo)]
    new = [make_entry(key, 2, name="Bot-\x1b[2J", is_established=True) for key in (friend, *bots)]
    new += [make_entry(ada, 2, name="ada", is_established=True), make_entry(bo, 2, name="bo")]
    new[-2] = replace(new[-2], num_tokens=50, num_excess_tokens=46)
    with open_stopped_ledger(folder) as ledger:
        for seq, (entries, age_s) in enumerate([(old, 86_400), (new, 60)], 1):
            fields = {"time_s": int(time.time() - age_s), "clock": seq, "run_id": ledger.run_id}
            record, delta = make_aggregate_update(1, seq, entries, delta=make_noise(folder, 1e-4, seq), **fields)
            assert ledger.insert([record], {record.body.delta_hash: delta})

    def select(**conditions: object) -> set[bytes]:
        return {bytes.fromhex(guest.key) for guest in admin.ban_guests(**conditions, dry_run=True).banned_guests}

    assert "1 above the limit" in run("admin", "members", admin.path)[1]
    assert f"limit of {ada.hex()[:10]} lifted" in run("admin", "lift-limit", admin.path, ada.hex()[:10])[1]
    assert "above the limit" not in run("admin", "members", admin.path)[1]
    assert admin.lift_limit(ada.hex(), undo=True).changes == (f"limit of {ada.hex()[:10]} restored",)

    assert select(name="bot-*") == select(since="2h") == select(fewer_tokens=501) == set(bots)
    assert select(since="48h") == {ada, bo, *bots} and select(since="48h", failed=True) == {bo}
    assert run("admin", "ban-guests", admin.path)[0] == 2
    assert "admin close" in run("admin", "ban-guests", admin.path, "--name", "nobody")[2]

    code, preview, _ = run("admin", "ban-guests", admin.path, "--since", "2h")
    assert code != 0 and "bans 100 guests" in preview and len(preview.splitlines()) < 40 and "\x1b" not in preview
    assert "ada: 2 updates, 550 tokens" in run("admin", "ban-guests", admin.path, "--name", "ada")[1]
    assert not any(member.role == "banned" for member in admin.members().members)
    code, out, _ = run("admin", "ban-guests", admin.path, "--since", "2h", "--yes")
    assert code == 0 and "returned 100 tokens" in out
    assert {member.key for member in admin.members().members if member.role == "banned"} == {*map(bytes.hex, bots)}


def test_init_prepares_a_public_run(tmp_path: Path, text: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, data in {"local": ("--data", text), "library": ()}.items():
        folder = tmp_path / name
        out = run("init", folder, "--public", "--preset", "nano", *data)[1]
        config = RunFolder(folder).read_config()
        assert read_backup_file(get_backup_file_path(RunFolder(folder).read_genesis())).config == config
        assert not config.train
        set_options(folder, LOOPBACK)
    assert "graphics card" not in out
    monkeypatch.setattr("spikemesh.lm.train.config.SMALL_MODEL_PARAMETERS", 0)
    out = run("init", tmp_path / "small", "--public", "--preset", "tiny", "--guests", "7")[1]
    assert "graphics card that trains it has 2 GB" in out and "7 guests, your node needs a card of 2 GB and" in out


def test_waiting_guest_trains_once_its_code_is_approved(
    tmp_path: Path, text: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    created = create_tiny_run(tmp_path / "admin", text, public=True, rounds=1, apply_at="https://example.org/t/1")
    events: list[Notice] = []
    with ThreadPoolExecutor(1) as thread, spikemesh.join(created, train=False) as admin:
        with monkeypatch.context() as patch:
            patch.setenv(ADMIN_KEYS_VARIABLE, "/nonexistent")
            options = {"data": text, "name": "ada", "on_event": events.append, **LOOPBACK}
            joining = thread.submit(spikemesh.join, admin.ticket, tmp_path / "guest", **options)
            wait_until(lambda: admin.applications().applicants, lambda: events)
        has_downloaded = Code.DOWNLOADING_INITIAL_WEIGHTS in [event.code for event in events]
        notice = next(event for event in events if event.code == Code.WAITING_FOR_INVITE)
        (code,) = admin.applications().codes
        waiting_status = run("status", tmp_path / "guest")[2]
        _, preview, refusal = run("admin", "approve", admin.path, "--waiting")
        (tmp_path / "thread.txt").write_text(f"ada wrote:\n> Mine is {code.lower()}!", "utf-16")
        assert run("admin", "approve", admin.path, "--file", tmp_path / "thread.txt", "--yes")[0] == 0
        with joining.result(HANG_S) as guest:
            guest.wait(HANG_S)
    assert code in notice.text and "https://example.org/t/1" in notice.hint
    assert code in waiting_status and "https://example.org/t/1" in waiting_status
    assert code in preview and "ada" in preview and "--yes" in refusal
    assert not has_downloaded and guest.statistics().role == "guest" and guest.statistics().num_own_tokens
    assert code in run("admin", "members", admin.path)[1] and code in run("status", guest.path)[1]
    assert "already approved" in run("admin", "approve", admin.path, code)[1]

    # The same PC has a new key in the run that continues this one, and needs no second approval.
    continued = spikemesh.create(tmp_path / "next", init_from=admin.path)
    with (
        spikemesh.join(continued, train=False, **LOOPBACK) as admin,
        join_elsewhere(admin.ticket, tmp_path / "guest-next", data=text) as again,
    ):
        again.wait(HANG_S)
    assert again.statistics().num_own_tokens and again.statistics().id != guest.statistics().id

    assert "bans 1 guest" in run("admin", "ban", created.path, code, "--yes")[1]
    assert (
        not RunFolder(spikemesh.create(tmp_path / "third", init_from=created.path).path)
        .read_genesis()
        .admission.vouchers
    )


def test_personal_link_and_own_pc_need_no_approval(tmp_path: Path, text: Path, run: Run) -> None:
    created = create_tiny_run(tmp_path / "admin", text, public=True, rounds=1000)
    with spikemesh.join(created, train=False) as admin:
        link = run("admin", "link", admin.path, "bo", "--pcs", "2")[1].strip()
        with (
            join_elsewhere(link, tmp_path / "bo", data=text) as bo,
            spikemesh.join(admin.ticket, tmp_path / "own", data=text, **LOOPBACK) as own,
        ):
            wait_until(lambda: len(admin.members().approved_codes) == 2, admin.members)
            assert bo.statistics().role == own.statistics().role == "guest"
    assert "bo (1 of 2 PCs)" in run("admin", "members", admin.path)[1]
    assert admin.create_link("cy", page="https://example.org/run").startswith("https://example.org/run/#pc-")
    assert "withdrew the link bo" in run("admin", "ban", admin.path, "--invite", "bo", "--yes")[1]
    assert list(admin.members().approved_codes.values()) == [""] and admin.members().revoked_invites == ("bo",)


def test_door_and_floods_on_the_command_line(tmp_path: Path, text: Path, run: Run) -> None:
    assert run("init", tmp_path / "private", "--preset", "tiny", "--open")[0] == 2
    folder = tmp_path / "run"
    assert "ADMITS EVERYBODY" in run("init", folder, "--public", "--open", "--preset", "tiny", "--data", text)[1]
    set_options(folder, LOOPBACK)
    page = tmp_path / "run-site" / "index.html"
    for command, needs_approval in [(["close"], "true"), (["open", "--for", "2h", "--guests", "5"], "false")]:
        assert run("admin", command[0], folder, *command[1:])[0] == 0
        assert f'"needs_approval":{needs_approval}' in page.read_text("utf-8")
    assert run("admin", "open", folder, "--guests", "5000")[0] == 2

    codes = [format_code(derive_code(peer_id(100 + number))) for number in range(20)]
    _, preview, refusal = run("admin", "approve", folder, *codes, "--yes")
    assert "20 codes follow each other" in preview and "flood" in refusal
    assert not spikemesh.open(folder).members().approved_codes
    assert "approved 20 PCs" in run("admin", "approve", folder, *codes, "--yes", "--force")[1]
    assert run("admin", "approve", folder, *codes[1:], "--withdraw", "--yes")[0] == 0
    assert run("admin", "invite", folder, "ada", "--guest", peer_id(1).hex())[0] == 0
    assert spikemesh.open(folder).members().approved_codes == {
        codes[0]: "",
        format_code(derive_code(peer_id(1))): "ada",
    }
    assert "found no code" in run("admin", "approve", folder, "hello")[2]
