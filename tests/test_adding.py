"""docs/adding.md, done: a copy of the package gets what each walk adds, and uses it."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from spikemesh.kernels import native
from spikemesh.node import Node
from spikemesh.sim.fixtures import contribution
from tests.checkpoint.files import f32, write_safetensors
from tests.hang import HANG_S
from tests.node.world import World, in_world, publish

ROOT = Path(__file__).parent.parent
STEP = re.compile(r"^`([\w./]+)`:\n\n```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
"""A file of the walk, and the whole of it or what changes."""


def steps() -> list[tuple[str, str, str]]:
    return STEP.findall((ROOT / "docs" / "adding.md").read_text())


def changed(text: str, diff: str) -> str:
    """`text` with each piece of the diff in its place, which there must be once."""
    for piece in diff.split("@@\n"):
        lines = piece.splitlines()
        old = "\n".join(line[1:] for line in lines if line[:1] != "+")
        new = "\n".join(line[1:] for line in lines if line[:1] != "-")
        assert text.count(old) == 1, f"expected once, found {text.count(old)} times:\n{old}"
        text = text.replace(old, new)
    return text


@dataclass(frozen=True)
class Copy:
    """The project with all that the document adds. What runs there sees it instead of the installed package."""

    path: Path

    def run(self, *command: object, **environment: str) -> str:
        # No `site`, which would put the installed package first.
        places = [self.path / "src", self.path, sysconfig.get_path("purelib")]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, places)), **environment}
        done = subprocess.run(
            [sys.executable, "-S", *map(str, command)],
            capture_output=True,
            text=True,
            timeout=HANG_S,
            env=environment,
            cwd=self.path,
        )
        assert done.returncode == 0, done.stderr + done.stdout
        return done.stdout


@pytest.fixture(scope="module")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Copy:
    path = tmp_path_factory.mktemp("adding") / "copy"
    ignore = shutil.ignore_patterns("__pycache__", "results")
    for name in ("src", "tests", "docs", "benchmarks"):
        shutil.copytree(ROOT / name, path / name, ignore=ignore)
    for name in ("Makefile", "pyproject.toml", "CMakeLists.txt", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, path)
    if native is not None:
        shutil.copy(native.__file__, path / "src" / "spikemesh" / "kernels")
    for name, kind, text in steps():
        file = path / name
        assert file.exists() == (kind == "diff"), f"{name} is or is not there"
        file.write_text(changed(file.read_text(), text) if kind == "diff" else text)
    return Copy(path)


def test_what_is_added_reads_like_the_rest(copy: Copy) -> None:
    added = [copy.path / name for name, kind, _ in steps() if name.endswith(".py")]
    ruff = shutil.which("ruff", path=str(Path(sys.executable).parent)) or "ruff"
    for arguments in (["check"], ["format", "--check"]):
        done = subprocess.run([ruff, *arguments, *map(str, added)], capture_output=True, text=True, cwd=copy.path)
        assert done.returncode == 0, done.stdout
    copy.run("-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/test_architecture.py", "-k", "imports or circle")


TRAIN = """
import sys, spikemesh
for name in ("a", "b"):
    run = spikemesh.create(name, settings={"model.family": "plain", "model.width": 64}, preset="family.toml", rounds=2)
    with spikemesh.join(run, bind="127.0.0.1:0", threads=1, seed=ord(name)) as node:
        node.wait()
"""


def test_a_family_trains_merges_generates_and_exports(copy: Copy, tmp_path: Path) -> None:
    (copy.path / "family.toml").write_text("[recipe]\nsteps_per_round = 2\nbatch_size = 2\nnum_tokens = 16\n")
    copy.run("-c", TRAIN)
    merged, graph = tmp_path / "merged.safetensors", tmp_path / "model.nir"
    copy.run("-m", "spikemesh", "merge", "a/model.safetensors", "b/model.safetensors", "-o", merged)
    texts = {
        weights: copy.run("-m", "spikemesh", "generate", merged, "--weights", weights) for weights in ("float", "int4")
    }
    assert all(text.startswith("def ") and len(text) > 100 for text in texts.values())
    copy.run("-m", "spikemesh", "export", merged, "--format", "nir", "-o", graph)
    assert graph.stat().st_size > 10_000
    assert "model.safetensors" in copy.run("-m", "spikemesh", "export", "a", "-o", tmp_path / "model.safetensors")


def test_two_nodes_that_only_exchange_letters_are_equal(copy: Copy, tmp_path: Path) -> None:
    letters = importlib.util.spec_from_file_location("letters", copy.path / "src/spikemesh/node/ways/letters.py")
    assert letters is not None and letters.loader is not None
    module = importlib.util.module_from_spec(letters)
    letters.loader.exec_module(module)

    def prepare(node: Node) -> None:
        node.ways.append(module.Letters(node.context, tmp_path))

    async def story(world: World) -> None:
        one, other = await world.start(0, prepare=prepare), await world.start(1, prepare=prepare)
        for number, node in enumerate((one, other)):
            await publish(node, *contribution(number, 1))
        await world.until(lambda: len(one.ledger.replica.records) == 2, timeout_s=60)
        await world.until_equal(one, other)
        assert len(other.ledger.replica.records.visible) == 2

    in_world(None, story)


def test_a_rule_merges(copy: Copy, tmp_path: Path) -> None:
    inputs = [
        write_safetensors(tmp_path / "a.safetensors", {"w": f32(1, 0, 3, 0)}),
        write_safetensors(tmp_path / "b.safetensors", {"w": f32(2, 2, 0, 0)}),
    ]
    out = tmp_path / "out.safetensors"
    copy.run("-m", "spikemesh", "merge", "--rule", "unanimous", *inputs, "-o", out, SPIKEMESH_KERNELS="numpy")
    assert np.array_equal(load_file(out)["w"], np.array([1.5, 0, 0, 0], np.float32))


@pytest.mark.long
def test_a_rule_is_the_same_in_compiled_code(copy: Copy, tmp_path: Path) -> None:
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet"]
    build = ["--no-deps", "--no-index", "--no-build-isolation", "-C", f"build-dir={tmp_path / 'build'}"]
    for old in (copy.path / "src" / "spikemesh" / "kernels").glob("_native*"):
        old.unlink()  # a wheel takes it from there, in place of what was compiled
    subprocess.run([*pip, "wheel", copy.path, *build, "-w", tmp_path], check=True, timeout=4 * HANG_S)
    (wheel,) = tmp_path.glob("spikemesh-*.whl")
    with zipfile.ZipFile(wheel) as file:
        (compiled,) = (name for name in file.namelist() if Path(name).name.startswith("_native"))
        file.extract(compiled, copy.path / "src")
    tests = ["tests/kernels/test_combine.py", "-k", "unanimous and not golden"]
    copy.run("-m", "pytest", "-q", "-p", "no:cacheprovider", *tests)


def test_a_verb_is_one(copy: Copy, tmp_path: Path) -> None:
    copy.run("-m", "spikemesh", "init", tmp_path / "run", "--preset", "tiny")
    assert re.fullmatch(r"[0-9,]+ numbers in [0-9]+ tensors\n", copy.run("-m", "spikemesh", "size", tmp_path / "run"))


def test_a_message_is_answered_and_bounded(copy: Copy) -> None:
    tests = ["tests/node/test_count.py", "tests/hostile/test_messages.py"]
    copy.run("-m", "pytest", "-q", "-p", "no:cacheprovider", *tests)


def test_a_benchmark_says_its_numbers(copy: Copy) -> None:
    (line,) = copy.run("benchmarks/hashing.py").splitlines()
    assert json.loads(line)["name"] == "hashing.times_faster"
