"""Five guests with different cards train one model while their owners play, and their drivers fail.

Each node is a real `spikemesh join` on the stand-in for a GPU, and is started only once.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

import spikemesh
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.event_log import read_events
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from testbed import hang
from testbed.cuda.card import GTX_1060, GTX_1660, MODELS, RTX_3060_TI, RTX_5070, T4, Card, Model
from testbed.volunteers import public_run
from testbed.volunteers.public_run import read_statistics
from tests.models.transformers.tiny import make_text, save_model
from tests.thorough import IS_THOROUGH

pytestmark = pytest.mark.long

OPTIONS = ["--bind", "127.0.0.1:0", "--threads", "1", "--device", "cuda"]
"""A model this small would stay on the CPU by default."""
MAX_LOAD = "--max-load=25"
"""Five guests that train without rest would leave no CPU for the nodes that restart."""
KINDS = ["sparse-1b", "llama"] if IS_THOROUGH else ["sparse-1b"]
"""The scene does not depend on the family. `sharing_cases.py` trains a Llama on each card, without nodes."""
SHORT_ROUNDS = {"train.batch_size": 2, "train.seq_len": 16, "train.warmup_steps": 8, "outer.round_s": 2.0}
NARROW_1B = {
    "model.vocab_size": 300,
    "model.d_model": 256,
    "model.d_ff": 256,
    "model.d_memory": 256,
    "model.num_layers": 1,
    "outer.fragments": 2,
}
MAX_PARKED_BYTES = 50_000_000


@dataclass
class Pc:
    node: NodeProcess
    card: Card

    @classmethod
    def create(cls, path: Path, card: Card, *options: str) -> Pc:
        variables = [f"{name}={value}" for name, value in card.environment.items()]
        python = [sys.executable] if "--no-train" in options else public_run.get_python(path)  # without the admin key
        program = ["env", *variables, *python, "-m", "spikemesh"]
        return cls(NodeProcess(RunFolder(path), [*OPTIONS, *options], program), card)

    @property
    def child(self) -> psutil.Process | None:
        """The process that runs the node. `node` is its supervisor."""
        return next(iter(psutil.Process(self.node.pid).children()), None)

    def read(self, field: str) -> int:
        """Return a field of the node's entry in its card, or 0 between two processes."""
        child = self.child
        return getattr(child and self.card.find_process(child.pid), field, 0)

    @property
    def credit(self) -> int:
        statistics = self.node.statistics()
        return 0 if statistics is None else statistics.num_own_tokens

    @property
    def is_training(self) -> bool:
        """Whether its present process has built a trainer."""
        codes = [event.code for event in read_events(self.node.folder.path)]
        return [code for code in codes if code in (Code.NODE_RESTARTING, Code.DEVICE_CHOSEN)][-1] is Code.DEVICE_CHOSEN

    @property
    def has_freed_card(self) -> bool:
        return self.read("reserved_bytes") <= MAX_PARKED_BYTES

    def list_events(self, code: Code) -> list[Notice]:
        return [event for event in read_events(self.node.folder.path) if event.code is code]


class Scene:
    """The organizer's card also serves one of the guests."""

    def __init__(self, folder: Path) -> None:
        cards = {model: Card.create(folder / f"card{index}", model) for index, model in enumerate(MODELS)}
        cards[GTX_1660].state.lists_processes = False
        cards[GTX_1660].state.can_spill = True
        self.aggregator = Pc.create(folder / "organizer", cards[RTX_3060_TI], "--no-train")
        self.guests: dict[Model, Pc] = {
            model: Pc.create(folder / f"guest{index}", cards[model], f"--data={folder / 'text.txt'}", MAX_LOAD)
            for index, model in enumerate(MODELS)
        }
        self.swarm = LocalSwarm([pc.node for pc in (*self.guests.values(), self.aggregator)])

    def wait_until(self, condition: Callable[[], bool]) -> None:
        def check() -> None:
            for node in self.swarm:
                node.check()

        def describe() -> str:
            return "\n".join(f"{node.name}: {node.log_path.read_text()[-1500:]}" for node in self.swarm if node.pid)

        hang.wait_until(condition, describe, check, poll_s=0.25)

    def has_finished(self) -> bool:
        statistics = [read_statistics(guest.node) for guest in self.guests.values()]
        return have_converged(statistics) and statistics[0].digest == read_statistics(self.aggregator.node).digest

    def wait_for_credit(self, *guests: Pc) -> None:
        before = [guest.credit for guest in guests]
        self.wait_until(lambda: all(guest.credit > credit for guest, credit in zip(guests, before, strict=True)))


def create_run(kind: str, folder: Path) -> spikemesh.Run:
    text = folder / "text.txt"
    text.write_text(make_text(50_000), encoding="utf-8")
    options = {"data": text, "public": True, "tokens": 10**7}
    if kind == "sparse-1b":
        return spikemesh.create(folder / "organizer", preset="sparse-1b", overrides=SHORT_ROUNDS | NARROW_1B, **options)
    save_model(folder / "llama", "llama")
    overrides = SHORT_ROUNDS | {"train.learning_rate": 0.002}
    return spikemesh.create(folder / "organizer", model=folder / "llama", overrides=overrides, **options)


@pytest.mark.parametrize("kind", KINDS)
def test_run_outlasts_games_resets_and_a_sleeping_organizer(kind: str, tmp_path: Path) -> None:
    run = create_run(kind, tmp_path)
    initial_loss = spikemesh.evaluate(run, tmp_path / "text.txt").bits_per_byte
    scene = Scene(tmp_path)
    aggregator = scene.aggregator
    guests = list(scene.guests.values())
    for guest in guests:
        run.invite_guest(guest.node.name, public_run.create_key(guest.node.folder.path))
    scene.guests[T4].card.play_video()

    with scene.swarm:
        aggregator.node.start(str(run.path))
        ticket = aggregator.node.wait_for_ticket()
        for guest in guests:
            guest.node.start(ticket)
        scene.wait_for_credit(*guests)

        # Two owners play. The driver of one tells only the card's total load.
        gamers = scene.guests[GTX_1660], scene.guests[RTX_5070]
        for gamer in gamers:
            gamer.card.start_game()
        scene.wait_until(lambda: all(pc.list_events(Code.PAUSED_WHILE_BUSY) and pc.has_freed_card for pc in gamers))

        # The organizer's driver fails, and the others' work goes on counting.
        first_process = aggregator.child
        aggregator.card.crash_driver()
        scene.wait_until(lambda: bool(aggregator.list_events(Code.SCREENING_MOVED)))
        scene.wait_for_credit(scene.guests[T4])
        aggregator.card.restore_driver()
        scene.wait_until(lambda: not first_process.is_running() and aggregator.read("num_products") > 0)

        # One game ends, and the other resets its driver. Another guest's driver aborts its process.
        for gamer in gamers:
            gamer.card.show_desktop()
        scene.guests[RTX_5070].card.crash_driver()
        scene.guests[RTX_5070].card.restore_driver()
        scene.guests[GTX_1060].child.send_signal(signal.SIGABRT)
        restarted = [scene.guests[model] for model in (GTX_1060, RTX_3060_TI, RTX_5070)]
        scene.wait_until(lambda: all(pc.list_events(Code.NODE_RESTARTING) for pc in restarted))
        scene.wait_until(lambda: all(pc.is_training for pc in guests))
        scene.wait_for_credit(*guests)

        aggregator.child.suspend()
        try:
            scene.wait_until(lambda: all(guest.has_freed_card for guest in guests))
        finally:
            aggregator.child.resume()
        scene.wait_for_credit(*guests)

        run.steer(tokens=run.settings().num_tokens)
        scene.wait_until(scene.has_finished)
        assert not scene.guests[T4].list_events(Code.PAUSED_WHILE_BUSY), "a video is no game"
        assert not scene.guests[GTX_1660].card.state.has_spilled
        for guest in guests:
            assert all(event.fields["plan"].startswith("cuda") for event in guest.list_events(Code.DEVICE_CHOSEN))
    assert spikemesh.evaluate(run, tmp_path / "text.txt").bits_per_byte < initial_loss


def test_doctor_writes_one_report_without_personal_data(tmp_path: Path) -> None:
    environment = os.environ | Card.create(tmp_path / "card", GTX_1660).environment | {"TMPDIR": str(tmp_path)}
    command = [sys.executable, "-m", "spikemesh", "doctor", "--report", "report.md", "--preset=tiny", "--device=cuda"]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    report = (tmp_path / "report.md").read_text()
    assert result.returncode == 0, report + result.stderr
    for expected in ("GTX 1660", "fp16 1.0 TFLOP/s", "round speed", "free memory went", "the same weights"):
        assert expected in report
    assert tmp_path.name not in report and "127.0.0.1" not in report
