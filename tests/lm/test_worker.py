"""The built-in trainer as the worker of a real node."""

from __future__ import annotations

import argparse
import gc
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock
from weakref import WeakSet

import pytest

import spikemesh
from spikemesh.diloco.rounds.manager import RoundManager
from spikemesh.errors import DuplicateKey
from spikemesh.lm import train, worker
from tests import hang

pytestmark = pytest.mark.long


def test_old_trainer_is_freed_before_a_restart_with_a_new_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A large model does not fit in memory twice, and the garbage collector may not run by itself for a long time."""
    trainers = WeakSet[train.Trainer]()
    num_alive = []
    build_trainer = worker.build_trainer
    plan_training = train.plan_training

    def build(*args: Any) -> train.Trainer:
        trainer = build_trainer(*args)
        trainers.add(trainer)
        return trainer

    def plan(*args: Any, **options: Any) -> train.DevicePlan:
        num_alive.append(len(trainers))
        return plan_training(*args, **options)

    monkeypatch.setattr(worker, "build_trainer", build)
    monkeypatch.setattr(train, "plan_training", plan)
    finds_one_copy = AsyncMock(side_effect=chain([DuplicateKey], repeat(None)))
    monkeypatch.setattr(RoundManager, "check_for_copy", finds_one_copy)
    overrides = {"train.inner_steps": 1}
    run = spikemesh.create(tmp_path / "run", preset="tiny", rounds=2, data=argparse.__file__, overrides=overrides)
    gc.disable()
    try:
        with spikemesh.join(run, bind="127.0.0.1:0") as node:
            node.wait(hang.HANG_S)
    finally:
        gc.enable()
    assert num_alive == [0, 0]
