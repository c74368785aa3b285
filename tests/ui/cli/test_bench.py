"""Tests of `spikemesh doctor --bench`, and of refusing a model that does not fit before anything is downloaded."""

from __future__ import annotations

import json
import math
import re
import weakref
from pathlib import Path

import pytest
import torch

from spikemesh.lm.layers import BlockSparseLinear
from spikemesh.lm.train.accumulation import explain_out_of_memory
from spikemesh.ui.cli.commands.doctor.bench import _Report
from tests.support.library import list_one_module
from tests.ui.cli.conftest import Run

PRESET = """
[model]
vocab_size = 400
d_model = 64
d_ff = 128
density = 0.25
[train]
batch_size = 4
seq_len = 32
"""


@pytest.fixture
def preset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr("spikemesh.lm.data.sources.list_standard_library", list_one_module)
    (tmp_path / "blocks.toml").write_text(PRESET)
    return str(tmp_path / "blocks.toml")


def test_bench_reports_speed_memory_and_agreement(preset: str, run: Run) -> None:
    options = "--device", "cpu", "--precision", "fp16", "--micro-batch", "2", "--steps", "2"
    args = "doctor", "--bench", "--preset", preset, *options
    code, out, _ = run(*args)
    assert (
        code == 0
        and "cpu, fp16, micro-batch 2" in out
        and "tokens/s" in out
        and "bytes/s" in out
        and "are trainable" in out
    )
    report = json.loads(run(*args, "--json")[1])
    speed = report["plain_speed"]
    assert report["ok"] and speed["bytes_per_s"] > 0 and speed["peak_bytes"] > speed["estimated_bytes"] > 0
    bytes_per_token = report["tokenizer"]["bytes_per_token"]
    assert bytes_per_token > 1.3 and speed["bytes_per_s"] == pytest.approx(bytes_per_token * speed["tokens_per_s"])
    # An untrained model needs 8.6 bits for each of its 400 tokens, and the copy head saves a little.
    assert 0.6 < speed["first_loss_bpb"] * bytes_per_token / math.log2(400) < 1.2
    assert report["plain_fp16"]["error"] > 0 and "plain_fp32" not in report
    assert report["versions"]["torch"] == torch.__version__


def test_bench_reports_a_part_that_fails_and_runs_the_others(
    preset: str, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The CPU pretends to have fused kernels. They crash."""

    def crash(*_: object) -> None:
        raise RuntimeError("CUDA error:\nan illegal memory access")

    monkeypatch.setattr("spikemesh.lm.train.device.find_fused_problem", lambda *_: None)
    monkeypatch.setattr("spikemesh.lm.train.device.FusedModel", crash)
    monkeypatch.setattr("socket.socket.connect", pytest.fail)
    code, out, err = run("doctor", "--bench", "--preset", preset, "--precision", "fp16", "--steps", "1")
    rows = {line[:22].strip(): line[22:] for line in out.splitlines()}
    assert code == 1 and "Please report the output" in err
    assert "bytes/s" in rows["plain speed"] and "fused" not in rows["plain speed"] and "within" in rows["plain fp16"]
    for label in ("fused fp16 failed", "fused speed failed"):
        assert re.match(r"RuntimeError: CUDA error: an illegal memory access .*test_bench.py:\d+", rows[label])


def test_bench_fails_if_a_kernel_is_wrong(preset: str, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.lm.model.fused_check.explain_unsupported", lambda *_: None)
    monkeypatch.setattr("spikemesh.lm.model.fused_check._compare_on_gpu", lambda *_: "wrong result for the copy head")
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    code, out, _ = run("doctor", "--bench", "--preset", preset, "--steps", "1", "--json")
    report = json.loads(out)
    assert code == 1 and not report["ok"] and "wrong result" in report["fused_kernels_failed"]
    assert report["plain_speed"]["bytes_per_s"] > 0


def test_bench_frees_the_tensors_of_a_part_that_failed() -> None:
    references = []

    def allocate() -> None:
        tensor = torch.ones(1)
        references.append(weakref.ref(tensor))
        raise MemoryError

    report = _Report(as_json=True)
    with report.attempt("speed"), explain_out_of_memory():
        allocate()
    assert report.errors and references[0]() is None


def test_bench_fails_if_the_device_computes_a_wrong_gradient(
    preset: str, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    forward = BlockSparseLinear.forward

    def faulty(self: BlockSparseLinear, *inputs: torch.Tensor) -> torch.Tensor:
        y = forward(self, *inputs)
        is_w_in = self.weight.shape == (4, 64, 256)  # That of the small model which is compared.
        is_faulty = is_w_in and y.dtype != torch.float32
        return y.detach() + 0 * y if is_faulty else y

    monkeypatch.setattr(BlockSparseLinear, "forward", faulty)
    code, _, err = run(
        "doctor", "--bench", "--preset", preset, "--device", "cpu", "--precision", "fp16", "--steps", "1"
    )
    assert code == 1 and "in fp16 disagrees with the CPU in fp32" in err and "(--precision fp32)" in err


@pytest.mark.long
def test_join_refuses_a_model_that_does_not_fit_before_downloading_it(
    preset: str, tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = str(tmp_path / "bucket")
    joiner = tmp_path / "joiner"
    assert run("init", str(tmp_path / "founder"), "--preset", preset, "--bucket", bucket)[0] == 0
    ticket = run("ticket", str(tmp_path / "founder"))[1].strip()
    monkeypatch.setattr("spikemesh.lm.train.device.available_memory_bytes", lambda: 100_000)
    monkeypatch.setattr("spikemesh.run.startup.load_or_fetch_initial_weights", pytest.fail)
    code, _, err = run("join", ticket, "--bucket", bucket, "--folder", str(joiner), "--bind", "127.0.0.1:0")
    assert code == 1 and "but only 100 kB is available" in err and not joiner.exists()
