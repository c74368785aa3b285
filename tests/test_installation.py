"""Real installers install a stand-in for spikemesh, and then the command that it advises is run. All is offline."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from spikemesh import errors, installation
from testbed.hang import HANG_S

ADVISE = "from spikemesh.errors import require_extras; require_extras('second')"
BACKEND = "import shutil\ndef build_wheel(folder, *_, **__): shutil.copy({0!r}, folder); return {0!r}\n"
PROJECT = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'


def write_wheel(folder: Path, name: str, files: dict[str, str], metadata: str = "") -> Path:
    info = f"{name}-1.dist-info"
    files = files | {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n{metadata}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    path = folder / f"{name}-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for member, text in files.items():
            wheel.writestr(member, text)
        wheel.writestr(f"{info}/RECORD", "".join(f"{member},,\n" for member in [*files, f"{info}/RECORD"]))
    return path


def write_stand_in(folder: Path) -> Path:
    """Return a wheel with the real advice. Its extra `second` includes the extra `third`."""
    metadata = 'Requires-Dist: spikemesh[third]; extra == "second"\n'
    for name in ("first", "second", "third"):
        url = write_wheel(folder.parent, name, {f"{name}.py": ""}).as_uri()
        metadata += f"Provides-Extra: {name}\n"
        metadata += f'Requires-Dist: {name} @ {url} ; python_version >= "3" and extra == "{name}"\n'
    files = {
        f"spikemesh/{Path(module.__file__).name}": Path(module.__file__).read_text("utf-8")
        for module in (errors, installation)
    }
    files["spikemesh/__init__.py"] = ""
    files["spikemesh-1.dist-info/entry_points.txt"] = "[console_scripts]\nspikemesh = spikemesh:main\n"
    return write_wheel(folder, "spikemesh", files, metadata)


@pytest.mark.long
@pytest.mark.parametrize(
    ("installer", "origin", "expected"),
    [
        ("pip", "deleted wheel", " -m pip install "),
        ("uv pip", "git", "uv pip install "),
        ("uv tool", "wheel", "uv tool install "),
        ("uv tool", "git", "uv tool install "),
        ("uv tool", "deleted wheel", "uv pip install "),
    ],
)
def test_advised_command_adds_the_extra(installer: str, origin: str, expected: str, tmp_path: Path) -> None:
    from uv import find_uv_bin

    environment = {
        "PATH": os.pathsep.join([str(Path(find_uv_bin()).parent), str(Path(sys.base_prefix, "bin")), os.defpath]),
        "HOME": str(tmp_path),
        "UV_TOOL_DIR": str(tmp_path / "my tools"),
        "UV_NO_CONFIG": "1",
        "UV_PYTHON_DOWNLOADS": "never",
        "PIP_NO_INDEX": "1",
    }

    def shell(command: str, *, check: bool = True) -> str:
        result = subprocess.run(
            command, shell=True, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=HANG_S
        )
        assert result.returncode == 0 or not check, (command, result.stderr)
        return result.stderr

    source = tmp_path / "source"
    source.mkdir()
    wheel = write_stand_in(source)
    url = wheel.as_uri()
    if origin == "git":
        (source / "backend.py").write_text(BACKEND.format(wheel.name))
        (source / "pyproject.toml").write_text(PROJECT)
        shell("cd source && git init -b next && git add . && git -c user.name=a -c user.email=a@b.invalid commit -m a")
        url = f"git+{source.as_uri()}@next"
    python = "'my tools/spikemesh/bin/python'"
    create = f"'{sys.executable}' -m venv 'my tools/spikemesh'"
    install = {
        "pip": f"{create} && {python} -m pip install",
        "uv pip": f"{create} --without-pip && uv pip install --python {python}",
        "uv tool": f"uv tool install --python '{sys.executable}'",
    }
    shell(f'{install[installer]} "spikemesh[first] @ {url}"')
    if origin == "deleted wheel":
        shutil.rmtree(source)

    command = shell(f'{python} -c "{ADVISE}"', check=False).rpartition("Run: ")[2]
    assert expected in command
    shell(command)
    shell(f'{python} -c "import first, second, third; {ADVISE}"')
    if origin == "git":
        advice = shell(f'{python} -c "from spikemesh import errors; exit(errors.advise_upgrade())"', check=False)
        shell(advice.split("`")[1])
        shell(f'{python} -c "import first, second, third"')


def test_pipx_is_told_to_inject_into_its_own_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prefix = tmp_path / "spikemesh-dev"  # `pipx install --suffix=-dev` makes this.
    prefix.mkdir()
    (prefix / "pipx_metadata.json").write_text("{}")
    monkeypatch.setattr(sys, "prefix", str(prefix))
    assert errors.advise_extras("s3").startswith('Run: pipx inject spikemesh-dev "s3fs>=')
