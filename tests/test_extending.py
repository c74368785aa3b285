"""Apply the examples in docs/how-to/extend.md to a copy of the project, and check that each of them works."""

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
from spikemesh.swarm.crdt.moderation import Retract
from spikemesh.swarm.node import Node
from testbed.hang import HANG_S
from testbed.simulator.cluster import Cluster, run_in_cluster
from testbed.simulator.fixtures import make_update
from tests.checkpoint.files import f32, write_safetensors

pytestmark = pytest.mark.long

ROOT = Path(__file__).parent.parent
GUIDE = ROOT / "docs" / "how-to" / "extend.md"
EDIT = re.compile(r"^`([\w./]+)`:\n\n```(\w+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
"""A file name followed by a code block, which holds either the whole file or a diff."""


def read_edits() -> list[tuple[str, str, str]]:
    """Return the file name, language and text of each Python or diff block in the guide."""
    guide = GUIDE.read_text()
    edits = EDIT.findall(guide)
    assert len(edits) == guide.count("```python") + guide.count("```diff"), "a code block has no file name"
    return edits


def apply_diff(text: str, diff: str) -> str:
    """Apply the hunks of `diff`, which are separated by `@@` lines. Each must match `text` exactly once."""
    for hunk in diff.split("@@\n"):
        lines = hunk.splitlines()
        old = "\n".join(line[1:] for line in lines if line[:1] != "+")
        new = "\n".join(line[1:] for line in lines if line[:1] != "-")
        assert text.count(old) == 1, f"expected one match, found {text.count(old)}:\n{old}"
        text = text.replace(old, new)
    return text


@dataclass(frozen=True)
class Project:
    """A copy of the project with all of the guide's edits applied."""

    path: Path

    def run_python(self, *arguments: object, **environment: str) -> str:
        """Run Python with this copy in place of the installed package. Assert success and return stdout."""
        search_path = [self.path / "src", self.path, sysconfig.get_path("purelib")]
        result = subprocess.run(
            [sys.executable, "-S", *map(str, arguments)],  # Without -S, an editable install would take precedence.
            capture_output=True,
            text=True,
            timeout=HANG_S,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(map(str, search_path)), **environment},
            cwd=self.path,
        )
        assert result.returncode == 0, result.stderr + result.stdout
        return result.stdout

    def run_cli(self, *arguments: object, **environment: str) -> str:
        return self.run_python("-m", "spikemesh", *arguments, **environment)

    def run_pytest(self, *arguments: str) -> None:
        self.run_python("-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments, SPIKEMESH_REQUIRE_ALL_KERNELS="")


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Project:
    path = tmp_path_factory.mktemp("extending") / "project"
    ignore = shutil.ignore_patterns("__pycache__", "results")
    for name in ("src", "runtime", "testbed", "tests", "docs", "benchmarks"):
        shutil.copytree(ROOT / name, path / name, ignore=ignore)
    for name in ("pyproject.toml", "CMakeLists.txt", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, path)
    shutil.copy(native.__file__, path / "src" / "spikemesh" / "kernels")
    for name, language, text in read_edits():
        file = path / name
        is_diff = language == "diff"
        assert file.exists() == is_diff, f"{name} {'does not exist' if is_diff else 'already exists'}"
        file.write_text(apply_diff(file.read_text(), text) if is_diff else text)
    return Project(path)


def test_examples_pass_lint_and_import_rules(project: Project) -> None:
    files = [name for name, _, _ in read_edits() if name.endswith(".py")]
    ruff = shutil.which("ruff", path=str(Path(sys.executable).parent)) or "ruff"
    for arguments in (["check"], ["format", "--check"]):
        result = subprocess.run([ruff, *arguments, *files], capture_output=True, text=True, cwd=project.path)
        assert result.returncode == 0, result.stdout
    project.run_pytest("tests/test_architecture.py", "-k", "imports or cycle")


def test_nodes_converge_through_the_sync_backend_alone(project: Project, tmp_path: Path) -> None:
    spec = importlib.util.spec_from_file_location("spool", project.path / "src/spikemesh/swarm/sync/spool.py")
    assert spec is not None and spec.loader is not None
    spool = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(spool)

    def add_backend(node: Node) -> None:
        node.backends.append(spool.SpoolBackend(node.context, tmp_path))

    async def scenario(cluster: Cluster) -> None:
        first = await cluster.start(0, prepare=add_backend)
        second = await cluster.start(1, prepare=add_backend)
        for signer, node in enumerate((first, second)):
            await node.publish(*make_update(signer, 1))
        await cluster.wait_until(lambda: len(first.ledger.replica.records) == 2, timeout_s=60)
        assert first.admin is not None
        await first.admin.apply(Retract((next(iter(first.ledger.records)).id,)))
        await cluster.wait_until_equal(first, second)
        assert second.ledger.records.num_visible == 1

    run_in_cluster(None, scenario)


def test_merge_method_changes_three_source_files_and_appears_in_the_help(project: Project) -> None:
    section = GUIDE.read_text().partition("## Add a merge method")[2].partition("\n## ")[0]
    source_files = [name for name, _, _ in EDIT.findall(section) if name.startswith("src/")]
    assert len(source_files) == 3
    assert "unanimous" in project.run_cli("merge", "--help")


def test_compiled_merge_method_matches_the_oracle(project: Project, tmp_path: Path) -> None:
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--quiet"]
    options = ["--no-deps", "--no-index", "--no-build-isolation", "-C", f"build-dir={tmp_path / 'build'}"]
    options += ["-C", "cmake.build-type=Debug", "-C", "cmake.define.CMAKE_CXX_FLAGS_DEBUG=-O0"]  # It compiles faster.
    options += ["-C", "cmake.define.THIS_CPU_ONLY=ON"]
    for stale in (project.path / "src" / "spikemesh" / "kernels").glob("_native*"):
        stale.unlink()  # The wheel would include this file instead of the newly compiled one.
    subprocess.run([*pip, "wheel", project.path, *options, "-w", tmp_path], check=True, timeout=4 * HANG_S)
    (wheel,) = tmp_path.glob("spikemesh-*.whl")
    with zipfile.ZipFile(wheel) as archive:
        (extension,) = (name for name in archive.namelist() if Path(name).name.startswith("_native"))
        archive.extract(extension, project.path / "src")
    project.run_pytest("tests/kernels/merge/test_combine.py", "-k", "unanimous and not golden")
    inputs = [
        write_safetensors(tmp_path / "a.safetensors", {"w": f32(1, 0, 3, 0)}),
        write_safetensors(tmp_path / "b.safetensors", {"w": f32(2, 2, 0, 0)}),
    ]
    output = tmp_path / "out.safetensors"
    project.run_cli("merge", "--method", "unanimous", *inputs, "-o", output)
    assert np.array_equal(load_file(output)["w"], np.array([1.5, 0, 0, 0], np.float32))


def test_subcommand_prints_the_model_size(project: Project, tmp_path: Path) -> None:
    project.run_cli("init", tmp_path / "run", "--preset", "tiny")
    assert re.fullmatch(r"[0-9,]+ parameters in [0-9]+ tensors\n", project.run_cli("size", tmp_path / "run"))


def test_message_is_answered_and_has_documented_limits(project: Project) -> None:
    project.run_pytest("tests/swarm/node/test_count.py", "tests/swarm/hostile/test_messages.py")


def test_benchmark_is_listed_and_prints_its_result(project: Project) -> None:
    assert re.search(r"^  hashing +Compare the speed", project.run_python("-m", "benchmarks"), re.MULTILINE)
    (line,) = project.run_python("-m", "benchmarks", "hashing").splitlines()
    assert json.loads(line)["name"] == "hashing.speedup"
