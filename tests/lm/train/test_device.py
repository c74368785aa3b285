"""Tests of how the device, the precision and the micro-batch are chosen, on simulated machines."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch

import spikemesh
from spikemesh.errors import InsufficientMemory, SpikemeshError
from spikemesh.lm.family import Family
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import DevicePlan, device, plan_training
from spikemesh.lm.train.device import plan_screening
from spikemesh.lm.train.gpu import room, trials
from spikemesh.lm.train.memory import estimate_device_bytes, estimate_screening_bytes
from testbed.hang import HANG_S

AUTO = {"device": "auto", "precision": "auto"}


@dataclass
class Machine:
    host_gb: float = 12
    gpu: str = ""
    gpu_gb: float = 15
    cached_gb: float = 0
    capability: tuple[int, int] = (7, 5)
    has_gpu_kernels: bool = True
    has_triton: bool = False
    has_cpu_bf16: bool = False
    is_mps_faster: bool = True

    def plan(
        self,
        preset: str = "sparse-1b",
        batch_size: int = 8,
        choose: Callable[..., DevicePlan] = plan_training,
        **options: object,
    ) -> DevicePlan:
        family, train_config, _ = load_preset(preset, {"train.batch_size": batch_size, "train.seq_len": 512})
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(device, "available_memory_bytes", lambda: int(self.host_gb * 1e9))
            patch.setattr(
                "spikemesh.models.spiking.model.fused_check.find_fused_problem",
                lambda *_: None if self.has_triton else "not supported",
            )
            patch.setattr(device, "_can_compute", lambda _: self.has_gpu_kernels)
            patch.setattr(device, "_is_mps_faster", lambda *_: self.is_mps_faster)
            patch.setattr(torch.cuda, "is_available", lambda: self.gpu == "cuda")
            patch.setattr(torch.cuda, "is_bf16_supported", lambda **_: self.capability >= (8, 0))
            patch.setattr(
                trials, "rank_precisions", lambda _: ["bf16" if self.capability >= (8, 0) else "fp16", "fp32"]
            )
            patch.setattr(torch.cuda, "get_device_name", lambda: "Tesla T4")
            patch.setattr(room, "measure_room", lambda _: int((self.gpu_gb - self.cached_gb) * 1e9))
            patch.setattr(room, "get_total_bytes", lambda _: 16 * 10**9)
            patch.setattr(room, "empty_cache", lambda: setattr(self, "cached_gb", 0))
            patch.setattr(torch.backends.mps, "is_available", lambda: self.gpu == "mps")
            patch.setattr(torch.mps, "recommended_max_memory", lambda: int(self.gpu_gb * 1e9))
            patch.setattr(torch.cpu, "_is_avx512_bf16_supported", lambda: self.has_cpu_bf16)
            return choose(family, train_config, **options)


@pytest.mark.long
@pytest.mark.parametrize(
    ("machine", "preset", "expected"),
    [
        (Machine(gpu="cuda"), "sparse-1b", "cuda, fp16, micro-batch 8, CUDA graph"),
        (Machine(gpu="cuda", capability=(8, 0)), "sparse-1b", "cuda, bf16, micro-batch 8, CUDA graph"),
        (Machine(gpu="cuda", gpu_gb=8), "sparse-1b", "cuda, fp16, micro-batch 8, activation checkpointing, CUDA graph"),
        (
            Machine(gpu="cuda", gpu_gb=10, has_triton=True),
            "sparse-1b",
            "cuda, fp16, micro-batch 8, fused kernels, CUDA graph",
        ),
        (Machine(gpu="mps", host_gb=32), "sparse-1b", "mps, fp16, micro-batch 8"),
        (Machine(host_gb=32, gpu="cuda", has_gpu_kernels=False), "sparse-1b", "cpu, fp32, micro-batch 8"),
        (Machine(host_gb=32), "sparse-1b", "cpu, fp32, micro-batch 8"),
        (Machine(host_gb=32, has_cpu_bf16=True), "sparse-1b", "cpu, bf16, micro-batch 8"),
        (
            Machine(gpu="cuda", has_triton=True),
            "sparse-10b",
            "cuda, fp16, micro-batch 4, activation checkpointing, fused kernels, CUDA graph",
        ),
        (
            Machine(gpu="cuda", gpu_gb=12.5, has_triton=True),
            "sparse-10b",
            "cuda, fp16, micro-batch 2, activation checkpointing, fused kernels, CUDA graph",
        ),
        (Machine(gpu="cuda"), "dense-25m", "cuda, fp16, micro-batch 8, CUDA graph"),
    ],
)
def test_automatic_choices(machine: Machine, preset: str, expected: str) -> None:
    assert str(machine.plan(preset)) == expected


def test_auto_takes_an_apple_gpu_only_if_it_is_faster() -> None:
    slow = Machine(gpu="mps", is_mps_faster=False)
    assert Machine(gpu="mps").plan("dense-25m").device == "mps"
    assert slow.plan("dense-25m").device == "cpu"
    assert slow.plan("dense-25m", device="mps").device == "mps"


@pytest.mark.parametrize("name", ["auto", "mps"])
def test_aggregator_does_not_touch_the_apple_gpu_of_its_trainer(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It plans its screening in another thread, when the first guest submits an update."""
    family, train_config, _ = load_preset("dense-25m")
    used_devices = []

    def make_ones(size: int, device: str) -> torch.Tensor:
        used_devices.append(device)
        return torch.full([size], 1.0)

    monkeypatch.setattr(torch, "ones", make_ones)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    monkeypatch.setattr(device, "_is_mps_faster", lambda *_: True)
    monkeypatch.setattr(device, "available_memory_bytes", lambda: 10**11)
    device._can_compute.cache_clear()
    try:
        assert device.select_device(name, family, train_config) == "mps"
        assert plan_screening(family, train_config, device=name, precision="auto", is_training=True).device == "cpu"
    finally:
        device._can_compute.cache_clear()
    assert used_devices == ["mps"]


@pytest.mark.parametrize(("mps_s", "expected"), [(0.0, True), (math.inf, False), (None, False)])
def test_the_apple_gpu_is_timed_against_the_cpu(
    mps_s: float | None, expected: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CPU is really timed. With None, the GPU lacks an operation."""
    time_gradient = device._time_gradient

    def time_either(family: Family, num_sequences: int, name: str) -> float:
        if name == "cpu":
            return time_gradient(family, num_sequences, name)
        if mps_s is None:
            raise NotImplementedError("the operator is not implemented for the MPS device")
        return mps_s

    monkeypatch.setattr(device, "_time_gradient", time_either)
    assert device._is_mps_faster.__wrapped__(load_preset("nano").family, 2) is expected


@pytest.mark.parametrize("has_triton", [False, True])
def test_running_out_of_memory_leads_to_the_plans_of_smaller_gpus(has_triton: bool) -> None:
    """Each GPU's plan is among the retries of a larger one, and checkpointing comes before a tiny micro-batch."""
    plans = [Machine(gpu="cuda", gpu_gb=gb, has_triton=has_triton).plan("sparse-1b", 64) for gb in (200, 24, 8, 4, 2.5)]
    for larger, smaller in itertools.pairwise(plans):
        while larger not in (smaller, None):
            larger = larger.shrink()
        assert larger == smaller
    plan = DevicePlan(device="cuda", micro_batch=8, fused=has_triton)
    assert plan.shrink() == replace(plan, checkpointing=True)


def test_memory_that_torch_has_cached_counts_as_free() -> None:
    """A notebook that joins for the second time still holds the memory of its first trainer."""
    assert Machine(gpu="cuda", cached_gb=14).plan() == Machine(gpu="cuda").plan()


def test_aggregator_screens_on_its_gpu_and_leaves_room_if_it_also_trains() -> None:
    t4 = Machine(gpu="cuda", has_triton=True)
    assert t4.plan("sparse-10b", choose=plan_screening, is_training=False, **AUTO).device == "cuda"
    with pytest.raises(InsufficientMemory, match="--no-train"):
        t4.plan("sparse-10b", screens_guests=True)

    configs = load_preset("sparse-1b", {"train.batch_size": 64, "train.seq_len": 512})[:2]
    screening = t4.plan("sparse-1b", 64, choose=plan_screening, is_training=True, **AUTO)
    training = t4.plan("sparse-1b", 64, screens_guests=True)
    assert screening.device == training.device == "cuda"
    assert estimate_screening_bytes(*configs, screening) + estimate_device_bytes(*configs, training) <= 0.85 * 15e9


@pytest.mark.long
def test_aggregator_of_a_public_run_needs_memory_to_screen_guests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without any memory for screening, only a node that screens guests is refused."""
    monkeypatch.setattr(device, "SHARED_SCREENING_FRACTION", 0)
    (text := tmp_path / "text.txt").write_text("the quick brown fox\n" * 500)
    options = {"data": text, "preset": "tiny", "tokens": 1, "overrides": {"train.inner_steps": 1}}
    with spikemesh.join(spikemesh.create(tmp_path / "private", **options), bind="127.0.0.1:0") as run:
        run.wait(HANG_S)
    public = spikemesh.create(tmp_path / "public", public=True, **options)
    with pytest.raises(InsufficientMemory), spikemesh.join(public, bind="127.0.0.1:0") as run:
        run.wait(HANG_S)


def test_gpu_worker_needs_main_memory_for_a_pause_and_gives_up_its_mirror_first() -> None:
    """`sparse-10b` fits a host with 12 GB, even if the system and the GPU's libraries take a third."""
    plans = [Machine(gpu="cuda", has_triton=True, host_gb=gb).plan("sparse-10b") for gb in (16, 8)]
    assert [(plan.device, plan.allows_mirror, plan.adafactor) for plan in plans] == [
        ("cuda", True, False),
        ("cuda", False, False),
    ]
    with pytest.raises(InsufficientMemory, match=r"about [34]\.\d+ GB of memory, but only 3"):
        Machine(gpu="cuda", has_triton=True, host_gb=3).plan("sparse-10b")


@pytest.mark.parametrize("preset", ["tiny", "nano"])
@pytest.mark.parametrize("gpu", ["cuda", "mps"])
def test_small_models_stay_on_the_cpu_in_fp32_unless_told_otherwise(preset: str, gpu: str) -> None:
    machine = Machine(gpu=gpu, has_cpu_bf16=True)
    assert str(machine.plan(preset)) == "cpu, fp32, micro-batch 8"
    assert str(machine.plan(preset, precision="bf16")) == "cpu, bf16, micro-batch 8"
    assert str(machine.plan(preset, device=gpu)).startswith(f"{gpu}, fp16, micro-batch 8")


def test_less_memory_never_gives_a_larger_micro_batch() -> None:
    sizes = [Machine(host_gb=gb).plan().micro_batch for gb in (3, 5, 12, 24)]
    assert sizes == sorted(sizes) and (sizes[0], sizes[-1]) == (1, 8)


@pytest.mark.parametrize(
    ("machine", "message"),
    [
        (Machine(gpu="cuda", gpu_gb=1.3), r"about [\d.]+ GB of GPU memory, but only 1.1\d* GB is usable"),
        (Machine(gpu="cuda", host_gb=0.5), r"about [\d.]+ MB of memory, but only 500 MB is available"),
        (Machine(host_gb=1.2), r"about [\d.]+ GB of memory, but only 1.20? GB is available"),
    ],
)
def test_a_model_that_cannot_fit_is_refused_with_the_numbers(machine: Machine, message: str) -> None:
    with pytest.raises(InsufficientMemory, match=rf"85,078,412 trainable .*1,087,779,212 weights.*{message}"):
        machine.plan()
    assert machine.plan(micro_batch=1).micro_batch == 1, "the advice in the message must work"


@pytest.mark.parametrize(
    ("machine", "options", "message"),
    [
        (Machine(), {"device": "cuda"}, "no usable NVIDIA GPU.*--device cpu"),
        (Machine(), {"device": "mps"}, "no usable Apple GPU"),
        (Machine(gpu="cuda"), {"precision": "bf16"}, "Tesla T4 does not support bf16"),
    ],
)
def test_impossible_requests_are_refused(machine: Machine, options: dict[str, str], message: str) -> None:
    with pytest.raises(SpikemeshError, match=message):
        machine.plan(**options)


def test_training_sealer_leaves_main_memory_for_scoring() -> None:
    assert Machine(gpu="cuda", host_gb=8).plan("sparse-10b", scores_model=True) == Machine(gpu="cuda", host_gb=5).plan(
        "sparse-10b"
    )
    with pytest.raises(InsufficientMemory, match="scores the validation set"):
        Machine(gpu="cuda", host_gb=5).plan("sparse-10b", scores_model=True)


@pytest.mark.long
def test_founder_of_a_private_run_needs_that_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(device, "estimate_scoring_bytes", lambda *_: 10**15)
    (text := tmp_path / "text.txt").write_text("the quick brown fox\n" * 500)
    spikemesh.create(tmp_path / "run", data=text, preset="tiny", tokens=1)
    with (
        pytest.raises(InsufficientMemory, match="scores the validation set"),
        spikemesh.join(tmp_path / "run", bind="127.0.0.1:0") as run,
    ):
        run.wait()
