"""The built-in trainer as the worker of a real node."""

from __future__ import annotations

import argparse
import gc
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from weakref import WeakSet

import pytest

import spikemesh
from spikemesh.diloco.policy import MemberRounds
from spikemesh.errors import DuplicateKey
from spikemesh.lm import train, worker_trainer
from spikemesh.lm.train.gpu import sharing
from spikemesh.lm.train.step import TrainingStep
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from testbed import hang
from tests.support.budget import TINY_ROUND, TINY_STEP

pytestmark = pytest.mark.long


def test_old_trainer_is_freed_before_a_restart_with_a_new_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large model does not fit in memory twice, and the garbage collector may not run by itself for a long time."""
    trainers = WeakSet[train.Trainer]()
    num_alive = []
    build_trainer = worker_trainer.build_trainer
    plan_training = worker_trainer.plan_training

    def build(*args: Any) -> train.Trainer:
        trainer = build_trainer(*args)
        trainers.add(trainer)
        return trainer

    def plan(*args: Any, **options: Any) -> train.DevicePlan:
        num_alive.append(len(trainers))
        return plan_training(*args, **options)

    monkeypatch.setattr(worker_trainer, "build_trainer", build)
    monkeypatch.setattr(worker_trainer, "plan_training", plan)
    finds_one_copy = Mock(side_effect=chain([DuplicateKey], repeat(None)))
    monkeypatch.setattr(MemberRounds, "_check_for_copy", finds_one_copy)
    overrides = {"train.inner_steps": 1}
    run = spikemesh.create(
        tmp_path / "run", preset="tiny", tokens=2 * TINY_STEP, data=argparse.__file__, overrides=overrides
    )
    gc.disable()
    try:
        with spikemesh.join(run, bind="127.0.0.1:0") as node:
            node.wait(hang.HANG_S)
    finally:
        gc.enable()
    assert num_alive == [0, 0, 0, 0], "a sealer plans twice per start"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has priorities per thread")
def test_only_a_cpu_trains_at_a_low_priority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def get_niceness() -> int:
        return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())

    run = spikemesh.create(tmp_path, preset="tiny", tokens=TINY_ROUND, data=argparse.__file__)
    genesis = RunFolder(run.path).read_genesis()
    config = NodeConfig()
    monkeypatch.setattr("spikemesh.lm.train.device.check_device", Mock())
    for device, expected in (("cpu", max(config.nice, get_niceness())), ("cuda", get_niceness())):
        monkeypatch.setattr(worker_trainer, "select_device", Mock(return_value=device))
        monkeypatch.setattr(
            worker_trainer, "plan_training", Mock(return_value=train.DevicePlan(device=device, micro_batch=1))
        )
        placement = worker_trainer.place_model(config, genesis, ThreadPoolExecutor(1))
        assert placement.thread.submit(get_niceness).result() == expected


@pytest.mark.parametrize(
    ("vocab_size", "is_chinese", "code"),
    [(600, False, Code.TOKENS_MEASURED), (600, True, Code.TOKENIZER_UNSUITED), (257, True, Code.TOKENS_MEASURED)],
)
def test_worker_counts_bytes_and_warns_of_text_that_the_tokenizer_does_not_suit(
    tmp_path: Path, vocab_size: int, is_chinese: bool, code: Code
) -> None:
    chinese = tmp_path / "chinese.txt"
    chinese.write_text("学而时习之不亦说乎" * 999, encoding="utf-8")
    overrides = {"model.vocab_size": vocab_size}
    run = spikemesh.create(
        tmp_path / "run", preset="tiny", tokens=2 * TINY_ROUND, data=argparse.__file__, overrides=overrides
    )
    events: list[Notice] = []
    data = chinese if is_chinese else argparse.__file__
    with spikemesh.join(run, data=data, seed=0, bind="127.0.0.1:0", on_event=events.append) as node:
        node.wait(hang.HANG_S)

    (event,) = (event for event in events if "bytes_per_token" in event.fields)
    bytes_per_token = event.fields["bytes_per_token"]
    assert event.code == code and (bytes_per_token == 1 if is_chinese else bytes_per_token > 2)
    statistics = run.statistics()
    dataset = statistics.dataset
    assert dataset.num_trained_bytes / dataset.num_tokens == pytest.approx(bytes_per_token, rel=0.25)
    assert statistics.worker.bytes_per_s / statistics.worker.tokens_per_s == pytest.approx(bytes_per_token, rel=0.25)


@pytest.mark.parametrize("action", ["pause", "stop"])
def test_endless_step_gives_way(action: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_stepping = threading.Event()

    run_next = TrainingStep.run_next

    def take_passes_forever(step: TrainingStep, *arguments: Any) -> object:
        while step.model.may_continue():
            is_stepping.set()
            time.sleep(0.01)
        return run_next(step, *arguments)

    monkeypatch.setattr(sharing, "BURST_S", 0.05)
    monkeypatch.setattr(TrainingStep, "run_next", take_passes_forever)
    run = spikemesh.create(tmp_path / "run", preset="tiny", tokens=10**6 * TINY_ROUND, data=argparse.__file__)
    with spikemesh.join(run, bind="127.0.0.1:0"):
        assert is_stepping.wait(hang.HANG_S)
        if action == "pause":
            run.pause()
            hang.wait_until(lambda: run.statistics().worker.state == "paused", run.statistics)
    assert run.statistics().worker.step == 1


def test_limits_apply_without_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    trainers: list[train.Trainer] = []
    build_trainer = worker_trainer.build_trainer

    def build(*args: Any) -> train.Trainer:
        trainers.append(build_trainer(*args))
        return trainers[-1]

    def get_reason() -> Code | None:
        statistics = run.statistics().worker
        return statistics and statistics.pause_reason and statistics.pause_reason.code

    monkeypatch.setattr(worker_trainer, "build_trainer", build)
    run = spikemesh.create(tmp_path / "run", preset="tiny", tokens=10**6 * TINY_ROUND, data=argparse.__file__)
    folder = RunFolder(run.path)
    hour = time.localtime().tm_hour
    with spikemesh.join(run, bind="127.0.0.1:0"):
        hang.wait_until(lambda: bool(trainers), list)
        limits = {"max-load": 50, "only-idle": True, "hours": f"{(hour + 6) % 24}-{(hour + 7) % 24}"}
        folder.write_config(folder.read_config().with_options(limits))
        hang.wait_until(lambda: get_reason() is Code.PAUSED_OUTSIDE_HOURS, get_reason)
        options = trainers[0].sharing.options
        assert options.max_load == 50 and options.idle is not None

        folder.write_config(folder.read_config().with_options({"only-idle": False, "hours": ""}))
        hang.wait_until(lambda: get_reason() is None, get_reason)
        assert options.idle is None and len(trainers) == 1
