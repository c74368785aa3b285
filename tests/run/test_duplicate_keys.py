"""Tests that a key never signs a sequence number twice unnoticed after its database is lost or its folder is copied.

The nodes are real processes on real sockets. A gate limits each node's rounds, so each test controls what has been
signed when.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from spikemesh.demo.processes import LocalSwarm
from spikemesh.node import Identity
from spikemesh.run.identity import renew_identity
from tests.cli.conftest import Run, run  # noqa: F401  a command in this process
from tests.volunteers.audit import audit
from tests.volunteers.join import create_fake_run
from tests.volunteers.processes import ControlledVolunteer, start_all, wait_for

ROUNDS = 3


@pytest.fixture
def crew(tmp_path: Path) -> Iterator[list[ControlledVolunteer]]:
    """Two stopped nodes that have each trained `ROUNDS` rounds and have the same records."""
    create_fake_run(tmp_path / "first")
    members = [ControlledVolunteer(tmp_path / name, ["--bind", "127.0.0.1:0"]) for name in ("first", "second")]
    with LocalSwarm([*members]):
        for member in members:
            member.hold(after=ROUNDS)
        start_all(members)
        wait_until_synced(members, 2 * ROUNDS)
        stop(*members)
        yield members


def stop(*members: ControlledVolunteer) -> None:
    for member in members:
        member.request_stop()
    for member in members:
        member.wait_until_stopped()


def train_alone(member: ControlledVolunteer, num_rounds: int) -> None:
    """Start a node, publish `num_rounds` rounds while no peer is running, and stop it."""
    restart(member, num_rounds)
    wait_for(lambda: member.is_held, [member])
    stop(member)


def restart(member: ControlledVolunteer, num_rounds: int) -> None:
    member.hold(after=num_rounds)
    member.start(str(member.folder.path))


def wait_until_synced(members: Sequence[ControlledVolunteer], num_contributions: int) -> None:
    """Wait until all nodes have the same records, with `num_contributions` visible contributions."""

    def are_same() -> bool:
        stats = [member.statistics() for member in members]
        return None not in stats and {(s.num_contributions, s.set_digest) for s in stats if s} == {
            (num_contributions, stats[0].set_digest if stats[0] else "")
        }

    wait_for(are_same, members)


def has_stopped(member: ControlledVolunteer) -> bool:
    stats = member.statistics()
    return stats is not None and stats.volunteer is not None and stats.volunteer.state == "stopped"


@pytest.mark.parametrize("lost", ["database", "database and signing log"])
def test_lost_database_never_reuses_a_sequence_number(crew: list[ControlledVolunteer], lost: str) -> None:
    """The key remains, `node.sqlite` is gone, and no running peer knows which sequence numbers were used."""
    first, second = crew
    folder = second.folder.path
    before = Identity.load_or_create(folder)
    for path in folder.glob("node.sqlite*"):
        path.unlink()
    if lost != "database":
        before.signing_log_path(folder).unlink()
    train_alone(second, 2)
    restart(first, 0)
    restart(second, 0)
    wait_until_synced(crew, 2 * ROUNDS + 2)
    stop(*crew)
    records = audit(crew).records
    assert not records.equivocations
    log = second.log_path.read_text()
    if lost == "database":
        assert records.last_seq(before.id) == ROUNDS + 2
        assert "new identity" not in log
    else:
        new = Identity.load_or_create(folder)
        assert (records.last_seq(before.id), records.last_seq(new.id)) == (ROUNDS, 2)
        assert log.count("new identity") == 1
        assert (folder / f"identity-{before.id.hex()[:16]}.key").read_bytes() == before.secret


def test_copied_folder_checks_with_peers_and_stops_training(crew: list[ControlledVolunteer], tmp_path: Path) -> None:
    """This also covers a restored backup. A running peer knows what the original has signed since the copy."""
    first, second = crew
    shutil.copytree(second.folder.path, tmp_path / "copy")
    copy = ControlledVolunteer(tmp_path / "copy", ["--bind", "127.0.0.1:0"])
    with LocalSwarm([copy]):
        restart(first, 0)
        restart(second, 2)
        wait_until_synced([first, second], 2 * ROUNDS + 2)
        stop(second)
        copy.start(str(copy.folder.path))
        wait_for(lambda: has_stopped(copy), [first, copy])
        wait_until_synced([first, copy], 2 * ROUNDS + 2)
        assert copy.log_path.read_text().count("this node's key is in use elsewhere") == 1
        stop(copy)
        copy.start(str(copy.folder.path))  # It still refuses to train after a restart.
        wait_for(lambda: has_stopped(copy), [first, copy])
        stop(copy)

        renew_identity(copy.folder)
        restart(copy, 2)
        wait_until_synced([first, copy], 2 * ROUNDS + 4)
        stop(first, copy)
        assert not audit([first, copy]).records.equivocations


def test_isolated_copies_are_reported_as_equivocating(
    crew: list[ControlledVolunteer],
    tmp_path: Path,
    run: Run,  # noqa: F811
) -> None:
    """Both copies train alone. Their conflicting contributions are excluded, and every node reports the author."""
    first, second = crew
    shutil.copytree(second.folder.path, tmp_path / "copy")
    copy = ControlledVolunteer(tmp_path / "copy", ["--bind", "127.0.0.1:0", "--seed", "1"])
    with LocalSwarm([copy]):
        train_alone(second, 2)
        train_alone(copy, 3)
        nodes = [first, second, copy]
        for member in nodes:
            restart(member, 0)
        wait_for(lambda: all(s and s.has_duplicate_key for s in (second.statistics(), copy.statistics())), nodes)
        for member in (second, copy):
            member.release()
        wait_for(lambda: has_stopped(second) and has_stopped(copy), nodes)
        wait_until_synced(nodes, 2 * ROUNDS + 1)
        stop(*nodes)
        records = audit([first]).records
        (key,) = {group[0].author for group in records.equivocations}
        assert key == Identity.load_or_create(second.folder.path).id
        assert len(records.equivocations) == 2 and len(records) == 2 * ROUNDS + 2 + 3
        for subcommand in ("status", "doctor"):
            _, out, _ = run(subcommand, first.folder.path)
            assert "1 author" in out and key.hex()[:10] in out
