"""How a trainer and an aggregator share the stand-in for a GPU with its owner, and with each other.

Only a process with a card's environment can run this file. `test_cases.py` starts one.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

from spikemesh.diloco.outer.layout import ParameterVector
from spikemesh.diloco.outer.step import Floats
from spikemesh.errors import GpuLost
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.lm.public import build_screening_model
from spikemesh.lm.reference import make_reference_weights
from spikemesh.lm.train import DevicePlan, Trainer, plan_training
from spikemesh.lm.train.device import plan_screening, select_precision
from spikemesh.lm.train.gpu import fallback, room, sharing
from spikemesh.lm.train.gpu.sharing import SharingOptions
from spikemesh.lm.train.memory import (
    USABLE_FRACTION,
    estimate_gpu_host_bytes,
    estimate_screening_bytes,
    estimate_training_bytes,
)
from spikemesh.lm.train.screening import Screener
from spikemesh.models.transformers.source import load_model_preset
from spikemesh.notices import Code, Notice
from spikemesh.run import gpu_claims
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.capacity import estimate_host_bytes
from spikemesh.swarm.codec.tensors import iter_tensor_tiles
from testbed.cuda.card import (
    CONTEXT_BYTES,
    GTX_1060,
    GTX_1660,
    MODELS,
    RTX_3060_TI,
    RTX_5070,
    T4,
    Model,
)
from tests.devices.support import ALL_PARTS, card, process, use_card  # noqa: F401 - a fixture
from tests.models.transformers.tiny import save_model

TEXT = np.frombuffer(b"the quick brown fox jumps over the lazy dog\n" * 200, np.uint8)
PRESET = load_preset("tiny", ALL_PARTS)
THETA = make_reference_weights(PRESET.family)
PLAN = DevicePlan(device="cuda", precision="fp16", micro_batch=2)


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A clock that advances only while somebody sleeps."""
    clock = SimpleNamespace(now_s=0.0)
    clock.monotonic = lambda: clock.now_s
    clock.sleep = lambda duration_s: setattr(clock, "now_s", clock.now_s + duration_s)
    monkeypatch.setattr(sharing, "time", clock)
    monkeypatch.setattr(fallback, "time", clock)
    return clock


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> tuple[Preset, Floats]:
    """A tiny model of transformers, and its weights."""
    folder = tmp_path_factory.mktemp("llama")
    save_model(folder, "llama")
    overrides = {"train.batch_size": 2, "train.seq_len": 16, "train.warmup_steps": 1, "train.learning_rate": 0.01}
    preset = load_model_preset(str(folder), None, overrides)
    return preset, make_reference_weights(preset.family)


def make_trainer(preset: Preset = PRESET, plan: DevicePlan = PLAN, **options: Any) -> Trainer:
    return Trainer(*preset, THETA, TEXT, seed=0, held_out=TEXT, plan=plan, **options)


def read_state(trainer: Trainer) -> dict[str, bytes]:
    state = trainer.learner.state()
    return {name: b"".join(tile.tobytes() for tile in iter_tensor_tiles(values)) for name, values in state.items()}


def leave_free(num_bytes: float) -> None:
    """Have another program take so much that this process has room for `num_bytes`."""
    card.state.other_bytes = card.state.total_bytes - CONTEXT_BYTES - round(num_bytes)


@pytest.mark.parametrize(
    ("model", "expected"),
    [(GTX_1060, "fp16"), (GTX_1660, "fp32"), (RTX_3060_TI, "bf16"), (RTX_5070, "bf16"), (T4, "fp16")],
)
def test_trial_finds_each_cards_fastest_precision(model: Model, expected: str) -> None:
    card.become(model)
    assert select_precision("auto", "cuda", PRESET.family) == expected


def test_slow_half_precision_is_used_if_nothing_else_fits() -> None:
    card.become(GTX_1660)
    family, train, _ = load_preset("sparse-1b", {"train.seq_len": 4096})
    smallest = DevicePlan(device="cuda", micro_batch=1, checkpointing=True, adafactor=True)
    leave_free((estimate_training_bytes(family, train, smallest) - 1e6) / USABLE_FRACTION)
    assert plan_training(family, train).precision == "fp16"


@pytest.mark.parametrize("in_background", [False, True])
@pytest.mark.parametrize(("optimizer", "adafactor"), [("muon", False), ("adamw", False), ("adamw", True)])
def test_pause_frees_the_card_and_changes_no_bit(
    optimizer: str, adafactor: bool, in_background: bool, clock: SimpleNamespace
) -> None:
    preset = load_preset("tiny", {**ALL_PARTS, "train.optimizer": optimizer})
    plan = replace(PLAN, adafactor=adafactor)
    announced_bytes = estimate_gpu_host_bytes(preset.family, preset.train, plan, has_mirror=False)
    announced_bytes -= estimate_host_bytes(len(THETA))

    def train(*, pauses: bool) -> list[object]:
        trainer = make_trainer(preset, plan, in_background=in_background)
        results: list[object] = []
        for number in range(3):
            trainer.train(2, progress=0.0)
            if pauses:
                trainer.sharing.note_waiting()
                assert process.reserved_bytes, "a moment's wait is not worth it"
                clock.sleep(sharing.PARK_AFTER_S)
                process.bus_bytes = 0
                trainer.sharing.note_waiting()
                assert process.reserved_bytes == 0
                assert 4 * len(THETA) < process.bus_bytes < 1.1 * announced_bytes
            # The node may merge, save and measure during a pause. Only the last needs the card.
            trainer.learner.outer.rebase(THETA + np.float32(0.001 * number))
            results.append(read_state(trainer))
            assert not (pauses and process.reserved_bytes)
            if number == 1:
                results.append(trainer.learner.measure_loss(THETA))
        return [*results, ParameterVector(trainer.model)[:].tobytes()]

    assert train(pauses=True) == train(pauses=False)


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.name)
def test_llama_learns_on_each_card_across_a_pause(model: Model, llama: tuple[Preset, Floats]) -> None:
    card.become(model)
    preset, theta = llama
    plan = plan_training(preset.family, preset.train, device="cuda")
    trainer = Trainer(*preset, theta, TEXT, seed=0, held_out=TEXT, plan=plan)
    first_loss = trainer.learner.measure_loss(theta)
    trainer.train(5, progress=0.0)
    trainer.sharing.park()
    assert process.reserved_bytes == 0
    trainer.train(5, progress=0.0)
    assert trainer.learner.measure_loss(ParameterVector(trainer.model)[:]) < 0.95 * first_loss


@pytest.mark.parametrize("is_windows", [False, True])
def test_plan_follows_the_room_that_other_programs_leave(
    is_windows: bool, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    card.state.can_spill = is_windows
    monkeypatch.setattr(sharing, "estimate_training_bytes", lambda _family, _train, plan: plan.micro_batch * 10**9)
    events: list[Notice] = []
    trainer = make_trainer(sharing=SharingOptions(may_replan=True, emit=events.append))
    trainer.step.model.has_shortcut_failed = True  # The stand-in has no graphs.

    def find_micro_batch(room_bytes: float) -> int | None:
        leave_free(room_bytes)
        clock.sleep(sharing.ROOM_PERIOD_S)
        if not trainer.sharing.prepare_step():
            assert trainer.sharing.pause_reason.code is Code.PAUSED_FOR_MEMORY and process.reserved_bytes == 0
            return None
        trainer.train(1, progress=0.0)
        with pytest.raises(torch.OutOfMemoryError):
            torch.empty(round(room_bytes), dtype=torch.uint8, device="cuda")
        return trainer.plan.micro_batch

    with trainer.sharing.visiting():
        assert [find_micro_batch(room_gb * 1e9) for room_gb in (3, 2, 1, 1.5, 3)] == [2, 1, None, 1, 2]
    assert [event.code for event in events] == 2 * [Code.PLAN_CHANGED]
    assert not card.state.has_spilled
    assert process.reserved_bytes == 0 and process.cap_bytes == card.state.total_bytes


@pytest.mark.parametrize("max_load", [25, 50, 100])
def test_limit_of_the_time_gives_that_share_of_the_tokens(
    max_load: int, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = make_trainer(sharing=SharingOptions(max_load=max_load))
    monkeypatch.setattr(trainer.step, "run_next", lambda *_: clock.sleep(4.0))
    num_steps = 0
    while clock.now_s < 400:
        if trainer.sharing.prepare_step():
            trainer.train_step(0.0)
            num_steps += 1
    assert num_steps == pytest.approx(max_load, abs=1)
    assert process.allocated_bytes, "a rest between two steps is no pause"


def make_slow_trainer(clock: SimpleNamespace, pass_s: float, **options: Any) -> tuple[Trainer, list[float]]:
    """Return a trainer whose steps have 32 passes, and the list to which each pass adds the time of its start."""
    preset = load_preset("tiny", {**ALL_PARTS, "train.batch_size": 32, "train.seq_len": 8})
    trainer = make_trainer(preset, replace(PLAN, micro_batch=1), **options)
    starts_s: list[float] = []
    run_pass = trainer.step.model._run_pass

    def run_slowly(*arguments: Any, **keywords: Any) -> Any:
        starts_s.append(clock.now_s)
        clock.sleep(pass_s)
        return run_pass(*arguments, **keywords)

    trainer.step.model._run_pass = run_slowly
    return trainer, starts_s


def test_long_step_rests_every_second_and_changes_no_bit(clock: SimpleNamespace) -> None:
    resting, starts_s = make_slow_trainer(clock, 0.25, sharing=SharingOptions(max_load=50))
    resting.train(1, progress=0.0)
    is_after_rest = np.diff(starts_s) > 0.25
    assert np.diff(np.flatnonzero(is_after_rest)).max() == 4
    assert clock.now_s == pytest.approx(2 * 32 * 0.25, abs=sharing.BURST_S)

    busy, _ = make_slow_trainer(clock, 0.0)
    busy.train(1, progress=0.0)
    assert read_state(resting) == read_state(busy)


@pytest.mark.parametrize("max_load", [10, 100])
def test_pause_ends_a_long_step_within_a_second_and_keeps_its_work(max_load: int, clock: SimpleNamespace) -> None:
    trainer, starts_s = make_slow_trainer(clock, 0.25, sharing=SharingOptions(max_load=max_load))
    trainer.sharing.must_halt = lambda: clock.now_s >= 3.1
    before = ParameterVector(trainer.model)[:].tobytes()
    assert trainer.try_step(0.0).num_tokens == len(starts_s) * 8
    assert 3.1 <= clock.now_s <= 3.1 + sharing.BURST_S
    assert ParameterVector(trainer.model)[:].tobytes() != before

    clock.sleep(60.0)
    trainer.sharing.note_waiting()
    assert process.reserved_bytes == 0
    trainer.sharing.must_halt = lambda: False
    assert trainer.try_step(0.0).num_tokens == 32 * 8


def test_short_steps_are_never_interrupted(clock: SimpleNamespace) -> None:
    trainer, _ = make_slow_trainer(clock, 0.01)
    trainer.train(1, progress=0.0)  # This shows how long a pass takes.
    trainer.sharing.must_halt = lambda: True
    assert trainer.try_step(0.0).num_tokens == 32 * 8


def test_game_that_takes_the_memory_between_two_steps_causes_a_pause_and_no_error(clock: SimpleNamespace) -> None:
    trainer = make_trainer(sharing=SharingOptions(may_replan=True))
    assert trainer.try_step(0.0)
    room.release_memory("cuda")
    leave_free(process.reserved_bytes)
    assert trainer.try_step(0.0) is None and process.reserved_bytes == 0
    card.show_desktop()
    clock.sleep(sharing.ROOM_PERIOD_S)
    assert trainer.try_step(0.0) and trainer.plan == PLAN


def test_lost_card_is_told_from_other_errors() -> None:
    trainer = make_trainer()
    with pytest.raises(RuntimeError, match="size"), trainer.sharing.visiting():
        torch.ones(2, device="cuda") @ torch.ones(3, device="cuda")
    with pytest.raises(GpuLost, match="unspecified launch failure"), trainer.sharing.visiting():
        card.crash_driver()
        trainer.train(1, progress=0.0)


# --- The aggregator


def draw_sequences(num_sequences: int, num_tokens: int) -> Any:
    return np.tile(TEXT[:num_tokens].astype(np.int64), (num_sequences, 1))


@pytest.mark.parametrize("is_guest_first", [False, True])
def test_aggregator_and_guest_of_1b_share_a_card_of_8_gb(is_guest_first: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the plans are made. The aggregator's claim belongs to this process's parent."""
    family, train, _ = load_preset("sparse-1b")
    alone = plan_training(family, train)
    if is_guest_first:
        leave_free(room.measure_room("cuda") - estimate_training_bytes(family, train, alone))
    screening = plan_screening(family, train, device="auto", precision="auto", is_training=False)
    screening_bytes = estimate_screening_bytes(family, train, screening)

    card.show_desktop()
    card.state.other_bytes += CONTEXT_BYTES + 10**9  # The aggregator's process, and a browser.
    with monkeypatch.context() as patch:
        patch.setattr(gpu_claims, "os", SimpleNamespace(getpid=os.getppid))
        aggregator = fallback.FallbackScreener("cuda", screening_bytes, Screener, Screener, print)
    guest = plan_training(family, train)
    needed_bytes = (screening_bytes + estimate_training_bytes(family, train, guest)) / USABLE_FRACTION
    assert screening.device == guest.device == "cuda"
    assert needed_bytes + CONTEXT_BYTES + card.state.other_bytes <= card.state.total_bytes
    del aggregator
    card.show_desktop()
    assert plan_training(family, train) == alone != guest


@pytest.mark.parametrize("trouble", [lambda: leave_free(0), card.crash_driver], ids=["memory", "reset"])
def test_aggregator_loses_no_call_to_its_card(trouble: Callable[[], None], clock: SimpleNamespace) -> None:
    events: list[Notice] = []
    options = NodeConfig(device="cuda", precision="fp32", train=False)
    model = build_screening_model(PRESET, draw_sequences, options, emit=events.append)
    expected = model.compute_gradient(THETA)[:]
    room.release_memory("cuda")
    trouble()
    np.testing.assert_allclose(model.compute_gradient(THETA)[:], expected, atol=1e-4)

    card.show_desktop()
    clock.sleep(fallback.RETRY_S)
    assert np.isfinite(model.compare_losses([THETA])).all()
    moves = [event.fields["device"] for event in events]
    assert moves == (["cpu"] if card.state.is_down else ["cpu", "cuda"])


def test_aggregator_starts_on_a_full_card_and_moves_there_later(clock: SimpleNamespace) -> None:
    events: list[Notice] = []
    leave_free(0)
    options = NodeConfig(device="cuda", train=False)
    model = build_screening_model(PRESET, draw_sequences, options, emit=events.append, is_eager=True)
    model.compare_losses([THETA])
    card.show_desktop()
    clock.sleep(fallback.RETRY_S)
    model.compare_losses([THETA])
    assert [event.fields["device"] for event in events] == ["cpu", "cuda"]
