"""One identity, one history: a lost index, a copied folder and a restored one, with real processes over real sockets.

Everybody's rounds are counted at a gate, so each test knows exactly who has signed what when somebody else looks.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from spikemesh.demo.processes import Processes
from spikemesh.node import Identity
from spikemesh.run.identity import renew_identity
from tests.cli.conftest import Run, run  # noqa: F401  a command in this process
from tests.volunteers.audit import audit
from tests.volunteers.crew import Crewman, start_all, until
from tests.volunteers.join import found_cheap_run

ROUNDS = 3


@pytest.fixture
def crew(tmp_path: Path) -> Iterator[list[Crewman]]:
    """Two who have trained `ROUNDS` rounds each, hold the same, and have left."""
    found_cheap_run(tmp_path / "first")
    members = [Crewman(tmp_path / name, ["--bind", "127.0.0.1:0"]) for name in ("first", "second")]
    with Processes([*members]):
        for member in members:
            member.hold(after=ROUNDS)
        start_all(members)
        until_same(members, 2 * ROUNDS)
        stop(*members)
        yield members


def stop(*members: Crewman) -> None:
    for member in members:
        member.ask_to_stop()
    for member in members:
        member.wait_until_stopped()


def train_alone(member: Crewman, num_rounds: int) -> None:
    """Start, publish so many rounds with nobody else there, and leave."""
    go_on(member, num_rounds)
    until(lambda: member.is_held, [member])
    stop(member)


def go_on(member: Crewman, num_rounds: int) -> None:
    member.hold(after=num_rounds)
    member.start(str(member.folder.path))


def until_same(members: Sequence[Crewman], num_contributions: int) -> None:
    """All hold the same, and so many contributions count."""

    def are_same() -> bool:
        seen = [member.statistics() for member in members]
        return None not in seen and {(s.num_contributions, s.set_digest) for s in seen if s} == {
            (num_contributions, seen[0].set_digest if seen[0] else "")
        }

    until(are_same, members)


def has_stopped(member: Crewman) -> bool:
    seen = member.statistics()
    return seen is not None and seen.volunteer is not None and seen.volunteer.state == "stopped"


@pytest.mark.parametrize("lost", ["the index", "the index and the list of what was signed"])
def test_who_lost_the_index_signs_no_number_twice(crew: list[Crewman], lost: str) -> None:
    """J2: `identity.key` is there, `node.sqlite` is gone, and nobody else is up who could tell the numbers."""
    first, second = crew
    folder = second.folder.path
    before = Identity.load_or_create(folder)
    for path in folder.glob("node.sqlite*"):
        path.unlink()
    if lost != "the index":
        before.list_path(folder).unlink()
    train_alone(second, 2)
    go_on(first, 0)
    go_on(second, 0)
    until_same(crew, 2 * ROUNDS + 2)
    stop(*crew)
    records = audit(crew).records
    assert not records.equivocations
    said = second.log_path.read_text()
    if lost == "the index":
        assert records.last(before.id) == ROUNDS + 2
        assert "new identity" not in said
    else:
        new = Identity.load_or_create(folder)
        assert (records.last(before.id), records.last(new.id)) == (ROUNDS, 2)
        assert said.count("new identity") == 1
        assert (folder / f"identity-{before.id.hex()[:16]}.key").read_bytes() == before.secret


def test_a_copy_asks_before_it_signs_and_trains_no_more(crew: list[Crewman], tmp_path: Path) -> None:
    """J3, and a restored backup: somebody is up who knows what the other copy has signed since."""
    first, second = crew
    shutil.copytree(second.folder.path, tmp_path / "copy")
    copy = Crewman(tmp_path / "copy", ["--bind", "127.0.0.1:0"])
    with Processes([copy]):
        go_on(first, 0)
        go_on(second, 2)
        until_same([first, second], 2 * ROUNDS + 2)
        stop(second)
        copy.start(str(copy.folder.path))
        until(lambda: has_stopped(copy), [first, copy])
        until_same([first, copy], 2 * ROUNDS + 2)
        assert copy.log_path.read_text().count("somebody else signs with this node's key") == 1
        stop(copy)
        copy.start(str(copy.folder.path))  # it stays so
        until(lambda: has_stopped(copy), [first, copy])
        stop(copy)

        renew_identity(copy.folder)
        go_on(copy, 2)
        until_same([first, copy], 2 * ROUNDS + 4)
        stop(first, copy)
        assert not audit([first, copy]).records.equivocations


def test_copies_that_met_nobody_are_found_out_and_named(
    crew: list[Crewman],
    tmp_path: Path,
    run: Run,  # noqa: F811
) -> None:
    """J3, at its worst: each has trained alone. What both signed counts nowhere, and everybody is told whose it is."""
    first, second = crew
    shutil.copytree(second.folder.path, tmp_path / "copy")
    copy = Crewman(tmp_path / "copy", ["--bind", "127.0.0.1:0", "--seed", "1"])
    with Processes([copy]):
        train_alone(second, 2)
        train_alone(copy, 3)
        twice = [first, second, copy]
        for member in twice:
            go_on(member, 0)
        until(lambda: all(s and s.signed_elsewhere for s in (second.statistics(), copy.statistics())), twice)
        for member in (second, copy):
            member.let_go()
        until(lambda: has_stopped(second) and has_stopped(copy), twice)
        until_same(twice, 2 * ROUNDS + 1)
        stop(*twice)
        records = audit([first]).records
        (key,) = {group[0].author for group in records.equivocations}
        assert key == Identity.load_or_create(second.folder.path).id
        assert len(records.equivocations) == 2 and len(records) == 2 * ROUNDS + 2 + 3
        for verb in ("status", "doctor"):
            _, told, _ = run(verb, first.folder.path)
            assert "1 author" in told and key.hex()[:10] in told
