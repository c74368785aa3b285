"""Tests of the battery's state and of keeping the machine awake, with stand-ins for the hardware."""

from __future__ import annotations

import logging
import threading
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import wakepy

from spikemesh.utils.system import power
from tests import hang


def add_supply(folder: Path, **files: str) -> None:
    folder.mkdir()
    for name, text in files.items():
        (folder / name).write_bytes(f"{text}\n".encode())


@pytest.mark.parametrize("is_plugged", [True, False, None])
def test_only_a_known_discharge_counts(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_plugged: bool | None
) -> None:
    monkeypatch.delenv(power.POWER_VARIABLE)
    monkeypatch.setattr(power, "POWER_SUPPLIES", tmp_path)
    add_supply(tmp_path / "BAT0", type="Battery")
    monkeypatch.setattr(psutil, "sensors_battery", lambda: SimpleNamespace(power_plugged=is_plugged))
    assert power.is_on_battery() == (is_plugged is False)
    monkeypatch.setattr(psutil, "sensors_battery", lambda: None)
    assert not power.is_on_battery()


def test_wireless_mouse_does_not_make_a_desktop_a_laptop(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(power, "POWER_SUPPLIES", tmp_path)
    add_supply(tmp_path / "AC", type="Mains")
    add_supply(tmp_path / "hidpp_battery_0", type="Battery", scope="Device")
    assert not power._has_own_battery()


@pytest.mark.parametrize("can_stay_awake", [True, False])
def test_machine_is_kept_awake_only_while_needed(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    recwarn: pytest.WarningsRecorder,
    can_stay_awake: bool,
) -> None:
    def wait_for_requests(count: int) -> None:
        hang.wait_until(lambda: wakepy.modecount() == count, lambda: f"{count} requests to stay awake")

    monkeypatch.setenv("WAKEPY_FAKE_SUCCESS" if can_stay_awake else "WAKEPY_FORCE_FAILURE", "1")
    monkeypatch.setattr(power, "POLL_S", 0.001)
    is_needed = threading.Event()
    with power.keep_awake(is_needed.is_set):
        is_needed.set()
        wait_for_requests(1)
        (mode,) = wakepy.global_modes()
        assert mode.name == "keep.running" and mode.active == can_stay_awake
        is_needed.clear()
        wait_for_requests(0)
        is_needed.set()
        wait_for_requests(1)
    wait_for_requests(0)
    assert not recwarn and all(record.levelno < logging.WARNING for record in caplog.records)
