"""Test that code compiled for one instruction set runs only after that set has been selected.

There are two ways for it to run on an older CPU by accident. The linker keeps an arbitrary one of several weak symbols
with the same name, and static initializers run on every CPU when the module is loaded.
"""

from __future__ import annotations

import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.kernels.driver import native_driver, require_commands

# Compiling the kernels takes over a minute.
pytestmark = pytest.mark.long

# https://sourceware.org/binutils/docs/binutils/nm.html
WEAK = "VWu"
GLOBAL = "ABCDGRST"
PERSONALITY = "DW.ref.__gxx_personality_v0"
"""A pointer used for stack unwinding. It is identical in all objects and contains no instructions."""
OBJECTS = ["shipped", "unoptimized"]
"""The unoptimized variant recompiles all kernels."""


def _defined_symbols(obj: Path, kinds: str) -> list[str]:
    out = subprocess.run(["nm", "-C", "--defined-only", obj], capture_output=True, text=True, check=True).stdout
    symbols = (line.split(maxsplit=2)[1:] for line in out.splitlines())
    return [name for kind, name in symbols if kind in kinds and name != PERSONALITY]


def _sections(obj: Path) -> str:
    return subprocess.run(["objdump", "-h", obj], capture_output=True, text=True, check=True).stdout


@pytest.fixture(scope="module")
def shipped() -> dict[Path, str]:
    """Map each production object file to its instruction set."""
    require_commands("nm", "objdump")
    return {obj: _parse_instruction_set(words) for obj, words, _ in native_driver().compile_commands()}


@pytest.fixture(scope="module")
def unoptimized(shipped: dict[Path, str], tmp_path_factory: pytest.TempPathFactory) -> dict[Path, str]:
    """Recompile the objects with -O0, which emits every function that another compiler might not inline."""
    folder = tmp_path_factory.mktemp("objects")
    result = {}
    for index, (obj, words, directory) in enumerate(native_driver().compile_commands()):
        unoptimized_obj = folder / f"{index}-{obj.name}"
        subprocess.run([*words, "-O0", "-w", "-o", unoptimized_obj], cwd=directory, check=True)
        result[unoptimized_obj] = shipped[obj]
    return result


def _parse_instruction_set(words: list[str]) -> str:
    return next(word for word in words if word.startswith("-DISA=")).removeprefix("-DISA=")


def test_every_source_is_compiled_for_every_set(shipped: dict[Path, str]) -> None:
    counts = Counter(shipped.values())
    assert counts["generic"] >= 9 and len(set(counts.values())) == 1


def test_objects_define_no_weak_symbols(shipped: dict[Path, str]) -> None:
    assert {obj: weak for obj in shipped if (weak := _defined_symbols(obj, WEAK))} == {}


@pytest.mark.parametrize("objects", OBJECTS)
def test_every_symbol_is_in_its_instruction_set_namespace(objects: str, request: pytest.FixtureRequest) -> None:
    for obj, instruction_set in request.getfixturevalue(objects).items():
        names = _defined_symbols(obj, GLOBAL + WEAK)
        assert names, obj
        table = f"spikemesh_runtime_{instruction_set}"  # C has no namespaces.
        others = [name for name in names if f"spikemesh::{instruction_set}::" not in name and name != table]
        assert others == [], f"{obj} defines symbols outside its instruction set namespace"


@pytest.mark.parametrize("objects", OBJECTS)
def test_objects_have_no_static_initializers(objects: str, request: pytest.FixtureRequest) -> None:
    for obj in request.getfixturevalue(objects):
        sections = _sections(obj)
        assert ".text" in sections
        assert ".init_array" not in sections and ".ctors" not in sections, obj
