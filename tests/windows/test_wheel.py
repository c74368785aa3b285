"""The wheel from `make wheel-windows` needs only what Windows and Python provide, and works when installed."""

from __future__ import annotations

import re
import subprocess
import zipfile
from pathlib import Path

import pytest

from testbed.installer import windows


def test_wheel_needs_no_other_dll_and_has_the_license_of_mingw(tmp_path: Path) -> None:
    (wheel,) = windows.ROOT.glob("dist/spikemesh-*-cp312-abi3-win_amd64.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)

    module = tmp_path / "spikemesh" / "kernels" / "_native.pyd"
    headers = subprocess.check_output(["x86_64-w64-mingw32-objdump", "--private-headers", module], text=True)
    # python312.dll instead of python3.dll would tie the wheel to one version of Python.
    assert set(re.findall(r"DLL Name: (\S+)", headers)) == {"KERNEL32.dll", "msvcrt.dll", "python3.dll"}

    (notices,) = tmp_path.glob("*.dist-info/licenses/mingw-w64.LICENSE")
    assert "winpthreads" in notices.read_text()


@pytest.mark.long
def test_installed_wheel_merges_generates_synchronizes_and_trains() -> None:
    script = windows.ROOT / ".ci" / "check_wheel.py"
    with windows.start(windows.PYTHON, script, "--train") as process:
        assert process.wait() == 0  # The script has a timeout for each of its steps.
