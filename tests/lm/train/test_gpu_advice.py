"""A machine whose card is unused or slow is told why, and the command that fixes it."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import spikemesh
from spikemesh.errors import SpikemeshError
from spikemesh.lm.train import device
from spikemesh.lm.train.gpu import advice
from spikemesh.models.spiking import fused_advice
from spikemesh.models.spiking.layers.fused.trial import FusedOp
from spikemesh.notices import Code, Notice
from spikemesh.ui.cli.commands.doctor import machine
from spikemesh.utils.system import install
from spikemesh.utils.system.install import Card

RTX_3060 = Card("RTX 3060", driver=581, capability=8.6)


def pretend(monkeypatch: pytest.MonkeyPatch, card: Card | None, *pci_ids: str, is_usable: bool = False) -> None:
    monkeypatch.setattr(install, "list_pci_ids", lambda: pci_ids)
    for name in ("CUDA_VISIBLE_DEVICES", "SPIKEMESH_TRITON", "CC"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(advice, "find_card", lambda: card)
    monkeypatch.setattr(machine, "find_card", lambda: card)
    monkeypatch.setattr(device, "_has_device", lambda _: is_usable)
    monkeypatch.setattr(device.trials, "rank_precisions", lambda _: ["fp16", "fp32"])
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: divmod(round(10 * card.capability), 10))


@pytest.mark.parametrize(
    ("card", "torch_version", "cause", "fix"),
    [
        (RTX_3060, "2.13.0+cpu", "not built for it", 'pip install "torch==2.13.0+cu130" --index-url https://'),
        (Card("GTX 1080", 581, 6.1), "2.13.0+cu130", "not built for it", "torch==2.13.0+cu126"),
        (RTX_3060._replace(driver=516), "2.13.0+cu130", "driver (516) is too old", "nvidia.com/drivers"),
        (RTX_3060, "2.13.0+cu130", "does not respond", "Restart"),
        (Card("GTX 780", 474, 3.5), "2.13.0+cpu", "no longer supports", ""),
    ],
)
def test_unused_card(card: Card, torch_version: str, cause: str, fix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, card)
    monkeypatch.setattr(torch, "__version__", torch_version)
    (finding,) = machine.check_gpu()
    assert cause in finding.message and "slower" in finding.message
    assert fix in finding.hint and bool(fix) == bool(finding.hint)
    with pytest.raises(SpikemeshError, match=card.name):
        device.require_device("cuda")


@pytest.mark.parametrize(
    ("pci_id", "build", "may_open", "cause", "fix"),
    [
        ("1002:73ff", "cpu", True, "not built for it", f"torch[device-gfx1032]==2.13.0+{install.ROCM_BUILD}"),
        ("1002:73ff", install.ROCM_BUILD, False, "may not open", "usermod"),
        ("1002:73ff", install.ROCM_BUILD, True, "does not respond", "amd.com"),
        ("1002:67df", "cpu", True, "no build", ""),
        ("8086:e20b", "cu130", True, "not built for it", "/whl/xpu"),
        ("8086:e20b", "xpu", True, "does not respond", "intel.com"),
        ("10de:2504", "cu130", True, "no driver", "nvidia.com"),
    ],
)
def test_unused_card_of_any_vendor(
    pci_id: str, build: str, may_open: bool, cause: str, fix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(monkeypatch, None, "8086:a780", pci_id)
    monkeypatch.setattr(torch, "__version__", f"2.13.0+{build}")
    (tmp_path / "kfd").touch()
    monkeypatch.setattr(advice, "DEVICE_FOLDER", tmp_path)
    monkeypatch.setattr(advice.os, "access", lambda *_: may_open)
    (finding,) = machine.check_gpu()
    assert cause in finding.message
    assert fix in finding.hint and bool(fix) == bool(finding.hint)


def test_integrated_graphics_and_hidden_cards_need_no_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, None, "1002:164e")
    assert advice.explain_unused_card() is None and not list(machine.check_gpu())
    pretend(monkeypatch, None, "1002:744c")
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "-1")
    assert advice.explain_unused_card() is None


@pytest.mark.long
def test_node_warns_if_its_model_would_train_on_the_card(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, RTX_3060)
    monkeypatch.setattr("spikemesh.lm.worker_trainer.SMALL_MODEL_PARAMETERS", 0)
    notices: list[Notice] = []
    spikemesh.create(tmp_path / "run", preset="tiny", tokens=512)
    with spikemesh.join(tmp_path / "run", bind="127.0.0.1:0", precision="fp32", on_event=notices.append) as run:
        run.wait()
    assert [notice.fields["card"] for notice in notices if notice.code == Code.GPU_UNUSED] == [RTX_3060.name]


def test_volunteer_is_told_to_run_the_installer_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(advice, "read_install_command", lambda: "INSTALL")
    monkeypatch.setattr(torch, "__version__", "2.13.0+cpu")
    for card in (RTX_3060, RTX_3060._replace(driver=516)):
        pretend(monkeypatch, card)
        assert advice.explain_unused_card().hint.endswith("run: INSTALL")


@pytest.mark.parametrize(
    ("capability", "has_triton", "programs", "fix"),
    [
        (8.6, False, {"gcc"}, '"triton>='),
        (8.6, True, {"dnf"}, "sudo dnf install gcc"),
        (8.6, True, set(), "doctor --bench"),
        (6.1, True, {"apt"}, "sudo apt install gcc"),
        (6.1, True, set(), ""),
    ],
)
def test_plain_step(
    capability: float, has_triton: bool, programs: set[str], fix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(monkeypatch, RTX_3060._replace(capability=capability), is_usable=True)
    monkeypatch.setattr("spikemesh.models.spiking.model.fused_check.find_fused_problem", lambda *_: "some problem")
    monkeypatch.setattr(fused_advice, "find_spec", lambda _: has_triton or None)
    monkeypatch.setattr(fused_advice.shutil, "which", lambda name: name in programs)
    (finding,) = machine.check_gpu()
    assert "without the fused kernels" in finding.message
    assert fix in finding.hint and bool(fix) == bool(finding.hint)


def pretend_trial(monkeypatch: pytest.MonkeyPatch, broken: dict[FusedOp, str]) -> None:
    monkeypatch.setattr("spikemesh.models.spiking.model.fused_check.find_fused_problem", lambda *_: None)
    monkeypatch.setattr("spikemesh.models.spiking.model.fused_check.find_broken_ops", lambda *_: broken)


@pytest.mark.parametrize(
    ("capability", "hip", "op", "cause"),
    [
        (6.1, None, FusedOp.COPY_HEAD, "too old"),
        (6.1, None, FusedOp.RECURRENCE, "some problem"),
        (8.6, None, FusedOp.COPY_HEAD, "some problem"),
        (6.1, "7.0", FusedOp.COPY_HEAD, "some problem"),
    ],
)
def test_one_line_names_the_kernel_that_falls_back(
    capability: float, hip: str | None, op: FusedOp, cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend(monkeypatch, RTX_3060._replace(capability=capability), is_usable=True)
    pretend_trial(monkeypatch, {op: "some problem"})
    monkeypatch.setattr(torch.version, "hip", hip)
    (finding,) = machine.check_gpu()
    assert [other for other in FusedOp if other in finding.message] == [op]
    assert cause in finding.message and "\n" not in finding.message


def test_working_card_needs_no_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend(monkeypatch, RTX_3060, is_usable=True)
    pretend_trial(monkeypatch, {})
    assert [finding.state for finding in machine.check_gpu()] == ["ok"]
