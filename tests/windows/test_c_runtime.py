"""The C runtime builds for Windows as its guide says, and gives the same bits and text as on Linux."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

import spikemesh
from spikemesh.models.spiking.pretrained import find_model
from testbed.hang import HANG_S
from testbed.installer import windows
from testbed.runtime.models import write_tiny_models
from testbed.runtime.programs import RUNTIME, TARGETS, WARNINGS, Target, build_driver, run

COMPILER = "x86_64-w64-mingw32-gcc-posix"
GUIDE = RUNTIME.parent / "docs" / "how-to" / "run-a-model.md"
(BUILD_COMMAND,) = re.findall(r"^cc (.+)", GUIDE.read_text(), re.MULTILINE)
(WINDOWS_OPTION,) = re.findall(r"`(-Wa,.+?)`", GUIDE.read_text())

# In text mode, Windows would change the line endings and stop reading at Ctrl+Z.
TEXT = "Once upon a time, in 1812,\nZoë saw 3 €\r\nupon a \x1a time-worn stair. ".encode() * 3 + b"The ti"


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("example")
    shutil.copytree(RUNTIME, folder, dirs_exist_ok=True)
    command = [COMPILER, *BUILD_COMMAND.split(), WINDOWS_OPTION, *WARNINGS]
    subprocess.run(command, cwd=folder, check=True, timeout=HANG_S)
    return folder / "generate.exe"


@pytest.mark.parametrize("prompt", ["", "Once upon a ti", 'Zoë said:\n"Добрый день, 世界 🌍"', "*"])
def test_example_prints_the_text_of_linux(program: Path, prompt: str, tmp_path: Path) -> None:
    model = tmp_path / "Zoë's модели 🌍" / "story book.safetensors"
    model.parent.mkdir()
    shutil.copy(find_model(Path("storybook")), model)
    expected = prompt + spikemesh.generate(model, prompt, num_bytes=300, seed=2**63 + 1) + "\n"
    assert windows.run(program, model, prompt, "300", str(2**63 + 1)) == expected.encode()


def test_example_names_a_missing_file(program: Path, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=r"code 1: .*модель: No such file"):
        windows.run(program, tmp_path / "модель", "Once")


def test_logits_loss_and_samples_have_the_bits_of_linux(tmp_path: Path) -> None:
    on_linux = build_driver(TARGETS["gcc"], tmp_path)
    build_driver(Target(COMPILER, ("-march=native", WINDOWS_OPTION)), tmp_path)
    for name, model in write_tiny_models(tmp_path).items():
        for task in (["logits"], ["loss"], ["sample", "0.9", "100", "0.95", str(2**63 + 1)]):
            expected = run([*on_linux, model, *task], TEXT)
            assert windows.run(tmp_path / "driver.exe", model, *task, stdin=TEXT) == expected, (name, task)
