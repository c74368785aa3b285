"""The example program builds with the command in its comment, generates what Python does, and explains failures."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

import spikemesh
from spikemesh.models.spiking.model import write_model_file
from testbed.hang import HANG_S
from testbed.runtime.models import BASE
from testbed.runtime.programs import RUNTIME, WARNINGS, run
from testbed.runtime.reference import make_random_weights
from tests.kernels.driver import require_commands

pytestmark = pytest.mark.long

GUIDE = RUNTIME.parent / "docs" / "how-to" / "run-a-model.md"
(BUILD_COMMAND,) = re.findall(r"^// +(cc .+)", (RUNTIME / "example.c").read_text("utf-8"), re.MULTILINE)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_commands("cc")
    folder = tmp_path_factory.mktemp("example")
    for name in ("example.c", "spikemesh.c", "spikemesh.h"):
        shutil.copy(RUNTIME / name, folder)
    subprocess.run(BUILD_COMMAND, shell=True, cwd=folder, check=True, timeout=HANG_S)
    return folder / "generate"


def assert_fails(command: list[str | Path], exit_code: int, message: str) -> None:
    process = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
    assert process.returncode == exit_code
    assert message in process.stderr
    assert process.stdout == ""


def test_guide_agrees_with_the_example(program: Path, models: dict[str, Path], tmp_path: Path) -> None:
    guide = GUIDE.read_text()
    assert BUILD_COMMAND in guide
    model = models["groups.int8"]
    (source,) = re.findall(r"```c\n(.+?)```", guide, re.DOTALL)
    (tmp_path / "main.c").write_text(source)
    (tmp_path / "model.inc").write_text(",".join(map(str, model.read_bytes())))
    sources = [tmp_path / "main.c", RUNTIME / "spikemesh.c"]
    run(["cc", "-std=c11", *WARNINGS, "-I", RUNTIME, *sources, "-lm", "-o", tmp_path / "main"])
    expected = run([program, model, "Once upon a ti", "100", "1"]).removesuffix(b"\n")
    assert run([tmp_path / "main"]).startswith(expected)


@pytest.mark.parametrize("prompt", ["", "Zoë saw", "Zoë saw ", "Once upon a ti"])
@pytest.mark.parametrize("name", ["groups.int8", "binary.float"])
def test_text_equals_that_of_python(program: Path, models: dict[str, Path], name: str, prompt: str) -> None:
    for seed, num_bytes in enumerate([0, 1, 2, 40, 41, 42, 2000]):  # The model ends the longest text itself.
        output = run([program, models[name], prompt, str(num_bytes), str(seed)]).decode()
        assert output == prompt + spikemesh.generate(models[name], prompt, num_bytes=num_bytes, seed=seed) + "\n"


def test_unusable_file_is_explained(program: Path, models: dict[str, Path], tmp_path: Path) -> None:
    (tmp_path / "folder").mkdir()
    (tmp_path / "empty").touch()
    (tmp_path / "truncated").write_bytes(models["groups.int8"].read_bytes()[:-1])
    write_model_file(tmp_path / "dense", make_random_weights(BASE), dense=True)
    messages = {
        "missing": "No such file or directory",
        "folder": "Is a directory",
        "empty": "this is not a safetensors file",
        "truncated": "the file is truncated",
        "dense": "this is not a model file with an index",
    }
    for name, message in messages.items():
        assert_fails([program, tmp_path / name, "Once"], 1, f"{tmp_path / name}: {message}")


@pytest.mark.parametrize(
    "arguments",
    [[], ["Once", "upon"], ["Once", "-1"], ["Once", "2k"], ["Once", "9", str(2**64)], ["Once", "9", "1", "1"]],
    ids=" ".join,
)
def test_wrong_arguments_print_the_usage(arguments: list[str], program: Path, models: dict[str, Path]) -> None:
    assert_fails([program, models["groups.int8"], *arguments], 2, "usage: generate MODEL_FILE PROMPT")


def test_another_allocator_needs_only_the_options_in_the_guide(
    program: Path, models: dict[str, Path], tmp_path: Path
) -> None:
    allocator = tmp_path / "allocator.c"
    allocator.write_text(
        "#include <stdlib.h>\n"
        "void *my_calloc(size_t count, size_t size) { return calloc(count, size); }\n"
        "void my_free(void *memory) { free(memory); }\n"
    )
    options = re.findall(r"-DSM_\w+=\w+", GUIDE.read_text())
    sources = [RUNTIME / "example.c", RUNTIME / "spikemesh.c", allocator]
    run(["cc", "-std=c11", *WARNINGS, *options, *sources, "-lm", "-o", tmp_path / "main"])
    arguments = [models["groups.int8"], "Once"]
    assert len(options) == 2 and run([tmp_path / "main", *arguments]) == run([program, *arguments])


@pytest.mark.parametrize(
    "options",
    [
        "-U__BYTE_ORDER__ -D__BYTE_ORDER__=__ORDER_BIG_ENDIAN__",
        "-U__SIZEOF_INT__ -D__SIZEOF_INT__=2",
        "-ffast-math",
    ],
)
def test_unsupported_target_does_not_compile(options: str) -> None:
    require_commands("cc")
    with pytest.raises(RuntimeError, match=r"spikemesh (needs|must)"):
        run(["cc", "-std=c11", "-fsyntax-only", *options.split(), RUNTIME / "spikemesh.c"])
