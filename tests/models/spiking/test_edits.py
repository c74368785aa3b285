"""The torch module defines the model. After an edit to it, nothing silently computes the old equations."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor

import spikemesh
from spikemesh.errors import MissingPackage, ModelMismatch
from spikemesh.lm.presets import PRESET_NAMES, load_preset
from spikemesh.lm.reference import compute_reference_losses
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.inference.check import runtime_agrees
from spikemesh.models.spiking.layers import LIF
from spikemesh.models.spiking.layers.copy_head import CopyHead
from spikemesh.models.spiking.layers.recurrence import GatedRecurrence
from spikemesh.models.spiking.model import blocks, fused_check
from testbed.hang import HANG_S, wait_until
from tests.models.spiking.model.conftest import VARIANTS
from tests.models.test_any_family import sample_for_dashboard, score_as_sealer
from tests.run.moderated import create_tiny_run
from tests.ui.cli.conftest import Run

RUN_NEURONS = LIF.forward
RUN_RECURRENCE = GatedRecurrence.forward
RUN_COPY_HEAD = CopyHead.forward


def reset_by_subtraction(self: LIF, x: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
    all_events = []
    for current in x:
        events, _ = RUN_NEURONS(self, current[None].contiguous(), v)
        v = self.leak_logit.sigmoid() * v + current - self.threshold * events[0].sign()
        all_events.append(events)
    return torch.cat(all_events), v


EDITS = {
    "gelu": (blocks, "F", SimpleNamespace(silu=F.gelu, embedding=F.embedding)),
    "relu": (blocks, "F", SimpleNamespace(silu=F.relu, embedding=F.embedding)),
    "reset": (LIF, "forward", reset_by_subtraction),
    "recurrence": (GatedRecurrence, "forward", lambda self, x, state: RUN_RECURRENCE(self, 0.9 * x, state)),
    "copy head": (CopyHead, "forward", lambda self, x, tokens: RUN_COPY_HEAD(self, x.clone(), tokens).lerp(x, 0.1)),
}


@pytest.mark.parametrize("name", [*PRESET_NAMES, *VARIANTS])
def test_runtime_agrees_until_a_part_of_the_model_is_edited(name: str) -> None:
    config = VARIANTS[name] if name in VARIANTS else load_preset(name).model
    family = SpikingFamily(config)
    assert runtime_agrees(family, compute_reference_losses(family))
    has_part = {
        "gelu": config.gate,
        "relu": config.gate,
        "reset": True,
        "recurrence": config.d_memory > 0,
        "copy head": config.copy_length > 0,
    }
    is_noticed = {}
    for part, edit in EDITS.items():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(*edit)
            is_noticed[part] = not runtime_agrees(family, compute_reference_losses(family))
    assert is_noticed == has_part


def test_commands_follow_an_edit_or_refuse(run: Run, text: Path, tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*EDITS["relu"])
        patch.chdir(tmp_path)
        patch.setattr("spikemesh.models.spiking.inference.runtime.Session.sample", None)
        folder = create_tiny_run(tmp_path / "run", text).path
        loss = spikemesh.evaluate(folder).bits_per_byte
        assert loss == score_as_sealer(folder)
        assert spikemesh.generate(folder, num_bytes=10)
        sample = sample_for_dashboard(folder)
        assert sample.text and not sample.layers
        for command in (
            "export -o a.safetensors",
            "export -o a --format hf",
            "generate --watch",
        ):
            code, _, error = run(*command.split(), folder)
            assert code and "other losses" in error and not any(tmp_path.glob("a*"))
    assert spikemesh.evaluate(folder).bits_per_byte != loss


def test_only_an_unedited_run_works_without_torch(text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    plain = create_tiny_run(tmp_path / "plain", text)
    expected = score_as_sealer(plain.path)
    monkeypatch.setattr(*EDITS["relu"])
    edited = create_tiny_run(tmp_path / "edited", text)
    monkeypatch.setitem(sys.modules, "torch", None)
    assert spikemesh.evaluate(plain).bits_per_byte == pytest.approx(expected, rel=1e-4)
    assert spikemesh.generate(plain) and sample_for_dashboard(plain.path).layers
    for use in (spikemesh.evaluate, spikemesh.generate):
        with pytest.raises(MissingPackage):
            use(edited)
    assert not sample_for_dashboard(edited.path).has_code


def test_a_file_follows_an_edit_where_torch_is_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "text").write_text("Once upon a time, there was a little cat.")
    before = spikemesh.evaluate("storybook", tmp_path)
    monkeypatch.setattr(*EDITS["relu"])
    assert spikemesh.evaluate("storybook", tmp_path).bits_per_byte != pytest.approx(before.bits_per_byte, rel=1e-3)
    assert "differs from the C runtime" in caplog.text


@pytest.mark.long
def test_signed_curve_follows_an_edit(text: Path, tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*EDITS["relu"])
        with spikemesh.join(create_tiny_run(tmp_path / "run", text, rounds=4), bind="127.0.0.1:0") as joined:
            joined.wait(HANG_S)
            result = spikemesh.evaluate(joined)
            wait_until(
                lambda: result.digest in [point.digest for point in joined.validation_curve()], joined.statistics
            )
    signed = pytest.approx(joined.validation_curve()[-1].bits_per_byte, rel=1e-6)
    assert result.bits_per_byte == signed
    assert spikemesh.evaluate(joined).bits_per_byte != signed


@pytest.mark.long
def test_export_refuses_code_that_differs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.models.spiking.export.modeling_spikemesh.NORM_EPSILON", 0.1)
    with pytest.raises(ModelMismatch, match=r"modeling_spikemesh\.py"):
        spikemesh.export_hf("storybook", tmp_path / "out")
    assert not any(tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.usefixtures("emulated_t4")
def test_training_falls_back_to_the_plain_layers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The CPU stands in for a GPU whose single kernels are correct."""
    monkeypatch.setattr(fused_check, "explain_unsupported", lambda *_: None)
    family = load_preset("sparse-1b").family
    assert family.hooks.can_fuse("cpu:0", "fp16")
    monkeypatch.setattr(*EDITS["gelu"])
    assert not family.hooks.can_fuse("cpu:0", "fp16")
