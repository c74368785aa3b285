"""Tests of the commands that invite guests, close a run and ban many keys."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import spikemesh
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.recover.backup_file import get_backup_file_path, read_backup_file
from testbed.hang import HANG_S, wait_until
from testbed.simulator.fixtures import make_aggregate_update, make_entry, peer_id
from tests.run.moderated import LOOPBACK, create_tiny_run, make_noise, open_stopped_ledger, set_options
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
    with open_stopped_ledger(folder) as ledger:
        for seq, (entries, age_s) in enumerate([(old, 86_400), (new, 60)], 1):
            fields = {"time_s": int(time.time() - age_s), "clock": seq, "run_id": ledger.run_id}
            record, delta = make_aggregate_update(1, seq, entries, delta=make_noise(folder, 1e-4, seq), **fields)
            assert ledger.insert([record], {record.body.delta_hash: delta})

    def select(**conditions: object) -> set[bytes]:
        return {bytes.fromhex(guest.key) for guest in admin.ban_guests(**conditions, dry_run=True).banned_guests}

    assert select(name="bot-*") == select(since="2h") == select(fewer_tokens=501) == set(bots)
    assert select(since="48h") == {ada, bo, *bots} and select(since="48h", failed=True) == {bo}
    assert run("admin", "ban-guests", admin.path)[0] == 2
    assert "admin close" in run("admin", "ban-guests", admin.path, "--name", "nobody")[2]

    code, preview, _ = run("admin", "ban-guests", admin.path, "--since", "2h")
    assert code != 0 and "bans 100 guests" in preview and len(preview.splitlines()) < 40 and "\x1b" not in preview
    assert "ada: 2 updates, 501 tokens" in run("admin", "ban-guests", admin.path, "--name", "ada")[1]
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


def test_waiting_guest_trains_once_the_key_that_it_prints_is_invited(tmp_path: Path, text: Path, run: Run) -> None:
    created = create_tiny_run(tmp_path / "admin", text, public=True, rounds=1)
    events: list[Notice] = []
    with ThreadPoolExecutor(1) as thread, spikemesh.join(created, train=False) as admin:
        options = {"data": text, "on_event": events.append, **LOOPBACK}
        joining = thread.submit(spikemesh.join, admin.ticket, tmp_path / "guest", **options)
        wait_until(lambda: Code.WAITING_FOR_INVITE in [event.code for event in events], lambda: events)
        has_downloaded = Code.DOWNLOADING_INITIAL_WEIGHTS in [event.code for event in events]
        key = next(event.fields["key"] for event in events if event.code == Code.WAITING_FOR_INVITE)
        waiting_status = run("status", tmp_path / "guest")[2]
        assert run("admin", "invite", admin.path, "ada", "--guest", key)[0] == 0
        with joining.result(HANG_S) as guest:
            guest.wait(HANG_S)
    assert key in waiting_status
    assert not has_downloaded and guest.statistics().role == "guest" and guest.statistics().num_own_tokens
    assert f"ada ({key[:10]})" in run("admin", "members", admin.path)[1]
    assert "revoked the invite of the guest" in run("admin", "ban", admin.path, "--invite", "ada", "--yes")[1]
    assert admin.members().revoked_invites == ("ada",) and not admin.members().invited_guests
