"""`import spikemesh` alone does what the demo does, and each public name has an example that runs."""

from __future__ import annotations

import argparse
import doctest
import multiprocessing
import os
import runpy
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

import spikemesh
from spikemesh.codec import decode_ticket
from spikemesh.demo.processes import Processes
from spikemesh.node import Identity, Signer
from spikemesh.sim.fixtures import contribution
from tests import hang
from tests.volunteers.crew import Crewman, start_all, until

EXAMPLE = Path(__file__).parents[2] / "examples" / "own_loop.py"
OPTIONS: dict[str, Any] = {"bind": "127.0.0.1:0", "threads": 1}


def take_part(run: str, folder: Path, number: int, ticket: Any, over: Any) -> None:
    with spikemesh.join(run, folder, share=(number, 3), seed=number, **OPTIONS) as node:
        ticket.put(node.ticket)
        node.wait()
        over.wait()


def run_the_example(ticket: str, folder: Path, listens: Any, over: Any) -> None:
    """As a user would start it, but on loopback, and until the test is over."""
    really = spikemesh.join

    def join(*args: Any, **kwargs: Any) -> spikemesh.Run:
        node = really(*args, **kwargs, **OPTIONS)
        listens.set()
        return node

    spikemesh.join = join  # type: ignore[assignment]
    sys.argv, sys.stdin = ["", ticket, str(folder), argparse.__file__], SimpleNamespace(read=over.wait)  # type: ignore[assignment]
    runpy.run_path(str(EXAMPLE), run_name="__main__")


def trains(folder: Path) -> bool:
    seen = spikemesh.open(folder).statistics()
    return seen is not None and seen.volunteer is not None and seen.volunteer.num_tokens > 0


def agree(seen: list[Any]) -> bool:
    done = all(s is not None and s.volunteer is not None and s.volunteer.state == "done" for s in seen)
    return done and len({s.digest for s in seen}) == 1


def test_three_processes_train_one_model(tmp_path: Path) -> None:
    """Create a run, join it three times, and wait for one digest."""
    run = spikemesh.create(tmp_path / "0", preset="tiny", rounds=3)
    spawn = multiprocessing.get_context("spawn")
    ticket, over = spawn.Queue(), spawn.Event()
    where, nodes = str(run.path), []
    for number in range(3):
        folder = tmp_path / str(number)
        nodes.append(spawn.Process(target=take_part, args=(where, folder, number, ticket, over), daemon=True))
        nodes[-1].start()
        where = ticket.get(timeout=hang.HANG_S)

    def seen() -> list[Any]:
        return [spikemesh.open(tmp_path / str(number)).statistics() for number in range(3)]

    hang.until(lambda: agree(seen()), seen)
    over.set()
    for node in nodes:
        node.join()
    assert [node.exitcode for node in nodes] == [0, 0, 0]
    assert len({spikemesh.generate(tmp_path / str(number), temperature=0) for number in range(3)}) == 1


def test_a_training_loop_that_is_not_ours_makes_the_same_model_as_two_ordinary_volunteers(tmp_path: Path) -> None:
    spikemesh.create(tmp_path / "0", preset="tiny", rounds=3)
    options = ["--bind", OPTIONS["bind"], "--threads", "1"]
    crew = [Crewman(tmp_path / str(number), options, step_s=None) for number in range(2)]
    with Processes([*crew]):
        for member in crew:
            member.hold()
        spawn = multiprocessing.get_context("spawn")
        listens, over = spawn.Event(), spawn.Event()
        work = (start_all(crew), tmp_path / "2", listens, over)
        example = spawn.Process(target=run_the_example, args=work, daemon=True)
        until(lambda: all(member.is_held for member in crew), crew)  # or they would join a run that is under way
        example.start()
        assert listens.wait(hang.HANG_S)
        # It begins with the first round as long as nobody has trained one.
        hang.until(lambda: trains(tmp_path / "2"), lambda: None)
        for member in crew:
            member.let_go()

        def seen() -> list[Any]:
            return [spikemesh.open(tmp_path / str(number)).statistics() for number in range(3)]

        hang.until(lambda: agree(seen()) and [s.num_own for s in seen()] == [3, 3, 3], seen)
        over.set()
        example.join()
        assert example.exitcode == 0


def test_a_loop_of_ones_own_is_left_between_two_steps_and_goes_on(tmp_path: Path) -> None:
    spikemesh.create(tmp_path, preset="tiny", rounds=2)
    trained, found = threading.Event(), list[float]()

    def loop(run: spikemesh.Attached) -> None:
        for _ in run.rounds():
            found.append(float(np.abs(run.author.layout.flatten(run.model) - run.author.base).max()))
            with torch.no_grad():
                next(run.model.parameters()).add_(0.25)
            trained.set()
            while len(found) == 1:
                run.rebase()

    with spikemesh.join(tmp_path, train=loop, **OPTIONS):
        trained.wait()
    with spikemesh.join(tmp_path, train=loop, **OPTIONS) as run:
        run.wait()
    statistics = run.statistics()
    assert found == pytest.approx([0.0, 0.25, 0.0], abs=1e-6)
    assert statistics is not None and statistics.num_own == 2


def test_what_ends_a_node_is_told_to_whoever_waits(tmp_path: Path) -> None:
    spikemesh.create(tmp_path / "run", preset="tiny")

    def fail(_: object) -> None:
        raise spikemesh.errors.DataError("no more text")

    run = spikemesh.join(tmp_path / "run", train=fail, **OPTIONS)
    with pytest.raises(spikemesh.errors.DataError, match="no more text"):
        run.wait()
    told: list[Any] = []
    with spikemesh.join(tmp_path / "run", train=False, on_event=told.append, **OPTIONS) as run:
        assert "Opened" in {type(event).__name__ for event in told}
        assert run.ticket.startswith("spikemesh")
        with pytest.raises(spikemesh.errors.StoreBusy):
            spikemesh.join(tmp_path / "run", train=False, **OPTIONS)
        with pytest.raises(TimeoutError):
            run.wait(0.01)
    run.leave()
    with pytest.raises(spikemesh.errors.TicketError, match="no node runs"):
        assert run.ticket


def test_a_copy_that_trains_no_more_is_told_to_whoever_waits(tmp_path: Path) -> None:
    run = spikemesh.create(tmp_path / "run", preset="tiny")
    me = Identity.load_or_create(run.path)
    (tmp_path / "copy").mkdir()
    signer, copy = Signer.open(run.path, me), Signer.begin(tmp_path / "copy", me)
    record = copy.sign(msgspec.structs.replace(contribution(1, 1)[0].body, author=me.id, past=()))
    assert signer is not None and record is not None and signer.meet([record])
    with spikemesh.join(run, **OPTIONS) as node, pytest.raises(spikemesh.errors.SpikemeshError, match="identity new"):
        node.wait()


def test_one_thing_is_no_list_of_them(tmp_path: Path) -> None:
    """A text would be taken apart into letters: buckets in ./a and ./b, and a text that ends at any letter."""
    with pytest.raises(ValueError, match="list of buckets"):
        spikemesh.create(tmp_path / "run", preset="tiny", buckets=str(tmp_path / "bucket"))
    with pytest.raises(ValueError, match="list of inputs"):
        spikemesh.verify("merged.safetensors", "ours.safetensors")
    with pytest.raises(ValueError, match="list of adapters"):
        spikemesh.unmerge("merged", Path("adapter"), out="left")  # type: ignore[arg-type]
    assert not any(tmp_path.iterdir())


def test_a_run_in_a_shared_folder_has_a_ticket_while_no_node_runs(tmp_path: Path) -> None:
    run = spikemesh.create(tmp_path / "run", preset="tiny", buckets=[tmp_path / "shared"])
    assert decode_ticket(run.ticket)[0].hex() == run.id


def test_exported_members(tmp_path: Path) -> None:
    """They are there without having been asked for before, say what they do, and their examples run, in this order."""
    assert set(spikemesh.__all__) <= set(dir(spikemesh))
    here, finder, runner = Path.cwd(), doctest.DocTestFinder(recurse=False), doctest.DocTestRunner()
    os.chdir(tmp_path)
    try:
        for name in ("create", "open", "join", "Run", "generate", "merge", "verify", "inspect"):
            member = getattr(spikemesh, name)
            assert member.__doc__, name
            for example in finder.find(member, name, globs={}):
                assert example.examples, f"{name} has no example"
                runner.run(example)
    finally:
        os.chdir(here)
    assert runner.summarize().failed == 0


def test_another_name_is_an_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        spikemesh.nothing  # noqa: B018
