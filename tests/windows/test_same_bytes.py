"""Test that Linux and Windows produce the same bytes: merges, the shipped model's text and exports, and datasets.

Each system works in a folder of its own with the same inputs. The names have spaces and letters outside ASCII.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

from spikemesh.kernels.merge.methods import METHODS
from testbed.hang import HANG_S
from testbed.installer import windows
from tests.checkpoint.files import Raw, write_safetensors, write_shards

OURS = "Zoë 模型"
THEIRS = "andré [2]"  # Windows sorts it before `OURS`, and Linux after.

MERGE_WITH_EACH_METHOD = """
import sys, spikemesh
from spikemesh.kernels.merge.methods import METHODS
ours, theirs, base = sys.argv[1:]
for method in METHODS:
    spikemesh.merge([ours, theirs], base=base, method=method, out=f"{method} é.safetensors")
"""

DESCRIBE_DATASET = """
import sys
from spikemesh.lm.data.corpus import Corpus
corpus = Corpus.load(sys.argv[1])
names = [file.name for file in corpus.listing.train]
held_out = [document.held_out for document in corpus.held_out]
sys.stdout.buffer.write(repr((names, corpus.skipped, held_out)).encode() + bytes(corpus.train_text))
"""


@dataclass(frozen=True)
class Systems:
    """The working folders of both systems."""

    linux: Path
    windows: Path

    def run(self, *arguments: str) -> tuple[bytes, bytes]:
        """Run Python on both systems, check that they write the same files, and return the output of each."""
        return self.run_each(arguments, arguments)

    def run_each(self, on_linux: tuple[str, ...], on_windows: tuple[str, ...]) -> tuple[bytes, bytes]:
        linux_output = subprocess.check_output([sys.executable, *on_linux], cwd=self.linux, timeout=HANG_S)
        windows_output = windows.run(windows.PYTHON, *on_windows, cwd=self.windows)
        assert read_files(self.windows) == read_files(self.linux)
        return linux_output, windows_output


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def write_texts(folder: Path, texts: dict[str, str]) -> None:
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text.encode())


def make_tensors(seed: int) -> dict[str, Raw]:
    """Return sparse tensors whose bytes include line ends and Ctrl-Z, which a file in text mode would damage."""
    random = np.random.default_rng(seed)
    tensors = {}
    for name, dtype, numpy_dtype in (("größe", "F32", "<f4"), ("half", "F16", "<f2"), ("Wide", "F64", "<f8")):
        values = random.normal(size=(300, 1001)) * (random.random((300, 1001)) < 0.7)
        tensors[name] = Raw(dtype, values.shape, values.astype(numpy_dtype).tobytes())
    return tensors


@pytest.fixture
def systems(tmp_path: Path) -> Systems:
    folder = tmp_path / "Linux füße"
    (folder / "models").mkdir(parents=True)
    for seed, name in enumerate((OURS, THEIRS)):
        model = write_shards(folder / "models" / name, make_tensors(seed))
        config = json.dumps({"_name_or_path": name, "torch_dtype": "float32"}, indent=2, ensure_ascii=False)
        write_texts(model, {"config.json": config, "Z.txt": "a\r\nb\n\x1a", "1_Pooling/sub ü/config.json": name})
    write_safetensors(folder / "base ß.safetensors", make_tensors(2))
    return Systems(folder, shutil.copytree(folder, tmp_path / "Windows 文件"))


def test_merge_into_a_file_with_each_method(systems: Systems) -> None:
    systems.run("-c", MERGE_WITH_EACH_METHOD, f"models/{OURS}", f"models/{THEIRS}", "base ß.safetensors")
    assert len(list(systems.windows.glob("* é.safetensors"))) == len(METHODS)


def test_merge_into_a_folder_and_replace_it(systems: Systems) -> None:
    merge = ("-m", "spikemesh", "merge", "-o", "out 结果", "--shard-size", "1MB", "--dtype", "bf16")
    merge += ("--weight", "1", "--weight", "3")
    # A shell on Windows passes the wildcard on. The weights show whether the matches are in the same order.
    systems.run_each((*merge, f"models/{OURS}", f"models/{THEIRS}"), (*merge, "models\\*"))
    out = systems.windows / "out 结果"
    first = read_files(out)
    assert Path("model.safetensors.index.json") in first
    assert Path("1_Pooling/sub ü/config.json") in first

    sources = ("--source", f"models/{OURS}", "--source", f"models/{THEIRS}")
    systems.run(*merge, out.name, "base ß.safetensors", *sources, "--force")
    assert read_files(out).keys() == first.keys()
    assert read_files(out) != first


@pytest.mark.parametrize("prompt", [(), ("--prompt", "Zoë saw a 猫 for $$ and %PATH%"), ("--prompt", "*")])
def test_generated_text(systems: Systems, prompt: tuple[str, ...]) -> None:
    on_linux, on_windows = systems.run("-m", "spikemesh", "generate", "--seed", "0", *prompt)
    assert on_windows == on_linux
    assert len(on_linux) > 50


def test_export(systems: Systems) -> None:
    export = ("-m", "spikemesh", "export")
    systems.run(*export, "storybook", "-o", "model é.safetensors")
    # The output replaces the input, which is mapped into memory.
    systems.run(*export, "model é.safetensors", "-o", "model é.safetensors", "--quantize", "int4", "--force")
    systems.run(*export, "model é.safetensors", "-o", "for transformers é", "--format", "hf")
    assert (systems.windows / "for transformers é" / "README.md").is_file()


def test_local_dataset(systems: Systems) -> None:
    names = ["a.txt", "B.txt", "_c.txt", "é 文.txt", "Sub/z.txt", "sub dir/deep/A.txt", "Sub.txt", ".git/config"]
    texts = {name: f"The text of {name}.\r\nIt goes on.\n\x1a" * 500 for name in names}
    texts["rows.jsonl"] = '{"text": "drei ü"}\r\n{"text": "four\\n"}\n'
    for folder in (systems.linux, systems.windows):
        write_texts(folder / "data ñ", texts)
    on_linux, on_windows = systems.run("-c", DESCRIBE_DATASET, "data ñ")
    assert on_windows == on_linux
    assert b"'sub dir/deep/A.txt'" in on_linux
