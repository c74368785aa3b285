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
from testbed import hang


def add_supply(folder: Path, **files: str) -> None:
    folder.mkdir(parents=True)
    for name, text in files.items():
        (folder / name).write_bytes(f"{text}\n".encode())


@pytest.mark.parametrize("is_plugged", [True, False, None])
def test_only_a_known_discharge_counts(monkeypatch: pytest.MonkeyPatch, is_plugged: bool | None) -> None:
    monkeypatch.delenv(power.POWER_VARIABLE)
    monkeypatch.setattr(power, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(psutil, "sensors_battery", lambda: SimpleNamespace(power_plugged=is_plugged))
    assert power.is_on_battery() == (is_plugged is False)
    monkeypatch.setattr(psutil, "sensors_battery", lambda: None)
    assert not power.is_on_battery()


MOUSE = {"type": "Battery", "scope": "Device", "status": "Discharging", "online": "1"}
DRAINING = {"type": "Battery", "status": "Discharging"}
FULL = {"type": "Battery", "status": "Full"}
SUPPLIES = {
    "container": ([], False),
    "desktop with a mouse": ([MOUSE], False),
    "desktop with a UPS": ([{"type": "UPS", "status": "Discharging"}], False),
    "charged laptop with a mouse": ([MOUSE, FULL], False),
    "laptop with a weak charger": ([DRAINING, {"type": "USB", "online": "1"}], False),
    "unplugged laptop": ([MOUSE, FULL, DRAINING, {"type": "Mains", "online": "0"}], True),
}


@pytest.mark.parametrize(("supplies", "is_on_battery"), SUPPLIES.values(), ids=SUPPLIES)
def test_linux_is_on_battery_only_if_its_own_drains_without_a_charger(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, supplies: list[dict[str, str]], is_on_battery: bool
) -> None:
    monkeypatch.delenv(power.POWER_VARIABLE)
    monkeypatch.setattr(power, "sys", SimpleNamespace(platform="linux"))
    monkeypatch.setattr(power, "POWER_SUPPLIES", tmp_path / "supplies")
    for number, files in enumerate(supplies):
        add_supply(tmp_path / "supplies" / str(number), **files)
    assert power.is_on_battery() == is_on_battery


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
