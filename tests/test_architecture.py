"""Enforce the import rules of ARCHITECTURE.md by parsing every source file.

The rules let a thousand simulated nodes run without torch, training run without a network, and the CRDT be tested in
isolation.
"""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.hang import HANG_S

PACKAGE = Path(__file__).parent.parent / "src" / "spikemesh"


@dataclass(frozen=True)
class Layer:
    """The subpackages and third-party packages that one subpackage may import, and the reason for the restriction."""

    reason: str
    subpackages: frozenset[str] = frozenset()
    packages: frozenset[str] = frozenset()
    lazy_packages: frozenset[str] = frozenset()
    """Packages that may be imported only inside a function."""


def _layer(reason: str, subpackages: str = "", packages: str = "", lazy_packages: str = "") -> Layer:
    return Layer(reason, *(frozenset(names.split()) for names in (subpackages, packages, lazy_packages)))


UTILITIES = frozenset({"errors", "progress", "system", "units"})
"""Small modules that need only the standard library. Every subpackage may import them, but `crdt` only `errors`."""

LAYERS: Mapping[str, Layer] = {
    **{name: _layer("utilities depend on nothing else") for name in UTILITIES},
    "config": _layer("the base class of all configs depends on no particular one", "", "msgspec"),
    "coordinates": _layer("parameter indexing is the lowest layer", "", "numpy msgspec blake3"),
    "kernels": _layer("kernels operate on plain arrays", "coordinates", "numpy"),
    "crdt": _layer("the CRDT is pure and needs only arrays and hashes", "coordinates", "numpy msgspec blake3"),
    "codec": _layer(
        "encoding needs neither a disk nor a network",
        "coordinates crdt kernels files",
        "numpy msgspec blake3 cryptography",
    ),
    "files": _layer("file utilities are below everything that uses files", "", "msgspec"),
    "store": _layer("the store does not interpret what it stores", "coordinates files", "blake3"),
    "transport": _layer("the transport does not interpret what it carries", "", "iroh fsspec"),
    "snn": _layer("neurons and layers do not depend on any model", "kernels", "numpy torch triton"),
    "outer": _layer(
        "the outer optimizer does not depend on any model",
        "config coordinates crdt codec files",
        "numpy torch msgspec",
    ),
    "models": _layer(
        "a model needs no network, and no file but its own",
        "config coordinates kernels codec files outer snn",
        "numpy torch msgspec",
    ),
    "inference": _layer("the event engine runs without torch", "kernels models snn", "numpy"),
    "train": _layer(
        "training runs without a network, once its dataset is loaded",
        "config coordinates snn models outer codec files",
        "numpy torch msgspec",
        "pyarrow datasets bitsandbytes",
    ),
    "checkpoint": _layer(
        "merging needs torch only to read a .pt file",
        "kernels files",
        "numpy blake3 xxhash msgspec",
        "torch",
    ),
    "node": _layer(
        "a node runs without torch and receives its trainer as an argument",
        "coordinates crdt codec files store transport",
        "numpy msgspec blake3 cryptography",
    ),
    "run": _layer(
        "run composes the lower layers and displays nothing",
        "config kernels coordinates crdt codec files store transport snn outer models inference train checkpoint node",
        "numpy msgspec blake3 tomli_w",
        "torch tensorboard",
    ),
    "integrations": _layer(
        "an attached model needs none of our own models",
        "config coordinates crdt codec files outer train node run",
        "numpy torch msgspec blake3 transformers",
    ),
    "huggingface": _layer(
        "an export only reads a model and writes files",
        "kernels codec files models train run",
        "numpy torch transformers",
    ),
    "display": _layer("display only formats results", "files inference node run", "msgspec matplotlib rich"),
    "dashboard": _layer(
        "the dashboard only displays a node's files",
        "files node run display",
        "msgspec starlette uvicorn prometheus_client",
    ),
    "demo": _layer(
        "the demo orchestrates runs and parses no arguments",
        "coordinates codec files store models inference train node run display dashboard",
        "torch numpy msgspec rich",
    ),
    "cli": _layer(
        "a subcommand only parses and prints",
        "kernels coordinates crdt codec files store transport snn models inference train checkpoint node run "
        "huggingface display dashboard demo",
        "torch numpy msgspec typer rich",
    ),
    "__init__": _layer("importing the package must be cheap", "checkpoint display huggingface integrations models run"),
    "__main__": _layer("the entry point only starts the command line", "cli"),
}

PURE_STDLIB = frozenset(
    [
        "__future__",
        "abc",
        "bisect",
        "collections",
        "dataclasses",
        "enum",
        "functools",
        "heapq",
        "itertools",
        "math",
        "operator",
        "struct",
        "types",
        "typing",
    ]
)
"""The standard modules that `crdt` may use. None of them exposes files, sockets, clocks, threads or randomness."""

ASYNC_SUBPACKAGES = frozenset({"node", "transport", "run", "dashboard", "demo", "cli"})

INJECTED = "a node receives its clock and rng as arguments, so that simulations are reproducible"
UNSAFE = frozenset(["pickle", "cPickle", "_pickle", "dill", "cloudpickle", "joblib", "shelve", "marshal"])

FORBIDDEN_CALLS = {
    "torch.load": "torch.load runs pickle; tensors come from safetensors, or through checkpoint/io/torch_file.py",
    "torch.save": "torch.save writes pickle; tensors go into safetensors",
    "numpy.load": "numpy.load can run pickle; tensors come from safetensors",
}

GUARDED_CALLS = frozenset({("checkpoint/io/torch_file.py", "torch.load")})
"""Users have .pt files. Their only reader passes `weights_only`, which restricts torch's unpickler to tensors."""

IMPURE_CALLS = frozenset({"open", "print", "input", "exec", "eval", "__import__", "hash", "id"})
"""`hash` of bytes differs between processes and `id` between runs, so both count as randomness."""


@dataclass(frozen=True)
class Import:
    module: str
    line: int
    is_lazy: bool

    @property
    def top(self) -> str:
        return self.module.partition(".")[0]


def find_imports(tree: ast.Module, module: str, *, files: bool = False) -> Iterator[Import]:
    """Yield the full name of every module that the file imports, including through `import_module("...")`.

    `module` is the file's package. `from spikemesh import crdt` yields `spikemesh.crdt`. With `files`, each imported
    name is appended to its module, because the name may be a submodule.
    """
    in_functions = {id(node) for function in ast.walk(tree) if _is_function(function) for node in ast.walk(function)}
    for node in ast.walk(tree):
        match node:
            case ast.Import():
                names = [alias.name for alias in node.names]
            case ast.ImportFrom():
                parents = module.split(".")[: len(module.split(".")) - node.level + 1] if node.level else []
                base = ".".join([*parents, *([node.module] if node.module else [])])
                names = [f"{base}.{alias.name}" for alias in node.names] if files or base == "spikemesh" else [base]
            case ast.Call(func=func, args=[ast.Constant(value=str(name)), *_]) if _dotted(func).endswith(
                ("import_module", "__import__")
            ):
                names = [name]
            case _:
                continue
        for name in names:
            yield Import(name, node.lineno, id(node) in in_functions)


def _is_function(node: ast.AST) -> bool:
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)


def _dotted(node: ast.AST) -> str:
    """Return an attribute chain such as `a.b.c` as a string, ignoring any leading expression."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=value, attr=attr):
            return f"{_dotted(value)}.{attr}".lstrip(".")
        case _:
            return ""


def find_violations(source: str, path: str) -> list[str]:
    """Return the rule violations in `source`, treated as the file at `path` within the package."""
    parts = Path(path).with_suffix("").parts
    subpackage, package = parts[0], ".".join(("spikemesh", *parts[:-1]))
    if subpackage not in LAYERS:
        return [f"{path}: unknown subpackage {subpackage!r}; add it to ARCHITECTURE.md and to LAYERS, or move the file"]
    tree = ast.parse(source)
    found = [*_import_violations(tree, path, package), *_call_violations(tree, subpackage, path)]
    return [f"{path}:{line}: {text}" for line, text in sorted(found)]


def _import_violations(tree: ast.Module, path: str, package: str) -> Iterator[tuple[int, str]]:
    subpackage = Path(path).with_suffix("").parts[0]
    rule = LAYERS[subpackage]
    for item in find_imports(tree, package):
        if item.top in UNSAFE:
            yield item.line, f"imports {item.module}: it runs code from data, and no bytes from outside are trusted"
        elif item.top == "spikemesh":
            target = item.module.split(".")[1] if "." in item.module else "__init__"
            is_own = target in (subpackage, "errors", "__init__") or (target in UTILITIES and subpackage != "crdt")
            if target in LAYERS and not is_own and target not in rule.subpackages:
                allowed = ", ".join(sorted(rule.subpackages)) or "no other subpackage"
                yield item.line, f"{subpackage} imports {item.module}, but may import {allowed}: {rule.reason}"
        elif item.top in sys.stdlib_module_names:
            yield from _stdlib_violations(item, subpackage, path)
        elif item.top == "lazy_loader" and path.endswith("__init__.py"):
            continue
        elif item.top not in rule.packages and not (item.is_lazy and item.top in rule.lazy_packages):
            allowed = ", ".join(sorted(rule.packages)) or "no third-party package"
            late = f" (and {', '.join(sorted(rule.lazy_packages))} inside a function)" if rule.lazy_packages else ""
            yield item.line, f"{subpackage} imports {item.module}, but may import {allowed}{late}: {rule.reason}"


def _stdlib_violations(item: Import, subpackage: str, path: str) -> Iterator[tuple[int, str]]:
    if subpackage == "crdt" and item.top not in PURE_STDLIB:
        yield item.line, f"crdt imports {item.module}: the CRDT uses no file, socket, clock, thread or randomness"
    elif subpackage == "node" and item.top in ("time", "datetime", "secrets") and path != "node/clock.py":
        yield item.line, f"node imports {item.module}: {INJECTED}"
    elif item.top == "asyncio" and subpackage not in ASYNC_SUBPACKAGES:
        yield item.line, f"{subpackage} imports asyncio: only node, transport and their callers are async"


def _call_violations(tree: ast.Module, subpackage: str, path: str) -> Iterator[tuple[int, str]]:
    aliases = _aliases(tree)
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute | ast.Name):
            head, _, rest = _dotted(node).partition(".")
            name = f"{aliases.get(head, head)}.{rest}".rstrip(".")
            if name in FORBIDDEN_CALLS and (path, name) not in GUARDED_CALLS:
                yield node.lineno, f"uses {name}: {FORBIDDEN_CALLS[name]}"
            if subpackage == "node" and name.startswith("random.") and name != "random.Random":
                yield node.lineno, f"node uses {name}: {INJECTED}"
            if subpackage == "crdt" and name.startswith("numpy.random"):
                yield node.lineno, "crdt uses numpy.random: the CRDT has no randomness"
        if isinstance(node, ast.keyword) and node.arg == "allow_pickle":
            yield node.value.lineno, "passes allow_pickle: no pickle is ever loaded"
        is_call = isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
        if subpackage == "crdt" and is_call and node.func.id in IMPURE_CALLS and not _inside_hash(tree, node):
            yield node.lineno, f"crdt calls {node.func.id}: the merge is a function of its arguments and nothing else"


def _aliases(tree: ast.Module) -> dict[str, str]:
    """Map each local name to what it was imported as: np -> numpy, load -> torch.load."""
    names: dict[str, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names.update((alias.asname, alias.name) for alias in node.names if alias.asname)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.update((alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names)
    return names


def _inside_hash(tree: ast.Module, call: ast.Call) -> bool:
    """Return whether `call` is inside a `__hash__` method, the only place where `hash` is allowed."""
    return any(
        isinstance(node, ast.FunctionDef) and node.name == "__hash__" and call in ast.walk(node)
        for node in ast.walk(tree)
    )


FILES = sorted(path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py"))
STUBS = sorted(path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.pyi"))


def test_source_files_are_found() -> None:
    assert {"errors.py", "crdt/replica.py"} <= set(FILES)


@pytest.mark.parametrize("path", [*FILES, *STUBS])
def test_imports_follow_the_rules(path: str) -> None:
    found = find_violations((PACKAGE / path).read_text(encoding="utf-8"), path)
    assert not found, "\n".join(found)


def test_subpackages_have_no_import_cycle() -> None:
    assert not find_cycles({name: set(layer.subpackages) for name, layer in LAYERS.items()})


def find_cycles(graph: Mapping[str, set[str]]) -> set[str]:
    """Return the nodes that are on an import cycle or lead to one."""
    remaining = {path: set(targets) for path, targets in graph.items()}
    while ready := {path for path, targets in remaining.items() if not targets & remaining.keys()}:
        for path in ready:
            del remaining[path]
    return set(remaining)


def build_import_graph() -> dict[str, set[str]]:
    """Map each file to the files that it imports, including imports inside functions."""
    graph: dict[str, set[str]] = {}
    for path in FILES:
        package = ".".join(("spikemesh", *Path(path).parts[:-1]))
        found = find_imports(ast.parse((PACKAGE / path).read_text(encoding="utf-8")), package, files=True)
        graph[path] = {file for item in found for file in _defining_file(item.module)} - {path}
    return graph


def _defining_file(module: str) -> Iterator[str]:
    """Yield the file that defines a dotted module or attribute name, if it is in the package."""
    stem = module.removeprefix("spikemesh").strip(".").replace(".", "/")
    candidates = (f"{stem}.py", f"{stem}/__init__.py", f"{stem.rpartition('/')[0]}.py")
    yield from [name for name in candidates if name in FILES][:1]


def test_files_have_no_import_cycle() -> None:
    assert len(build_import_graph()["node/node.py"]) > 5
    assert not find_cycles(build_import_graph())


def test_cycle_detection() -> None:
    assert find_cycles({"a": {"b"}, "b": {"c"}, "c": {"b"}, "d": set()}) == {"a", "b", "c"}


# Tests of the checker: each line must be reported, with the given reason, when it appears in the given file.

VIOLATIONS = [
    ("crdt/x.py", "import os", "no file, socket, clock"),
    ("crdt/x.py", "import io", "no file, socket, clock"),
    ("crdt/x.py", "from pathlib import Path", "no file, socket, clock"),
    ("crdt/x.py", "import socket", "no file, socket, clock"),
    ("crdt/x.py", "from time import monotonic", "no file, socket, clock"),
    ("crdt/x.py", "def f():\n    import random", "no file, socket, clock"),
    ("crdt/x.py", "import secrets", "no file, socket, clock"),
    ("crdt/x.py", "import threading", "no file, socket, clock"),
    ("crdt/x.py", "import asyncio", "no file, socket, clock"),
    ("crdt/x.py", "import numpy as np\nnp.random.default_rng()", "no randomness"),
    ("crdt/x.py", "from numpy import random\nrandom.random()", "no randomness"),
    ("crdt/x.py", "open('x')", "function of its arguments"),
    ("crdt/x.py", "def f(x):\n    return hash(x)", "function of its arguments"),
    ("crdt/x.py", "from spikemesh.codec import decode_record", "may import coordinates"),
    ("crdt/x.py", "from ..store import Store", "may import coordinates"),
    ("crdt/x.py", "from .. import store", "may import coordinates"),
    ("crdt/x.py", "import torch", "may import blake3, msgspec, numpy"),
    ("codec/x.py", "from spikemesh import node", "may import coordinates, crdt, files, kernels"),
    ("codec/x.py", "import spikemesh.transport.base as m", "may import coordinates, crdt, files, kernels"),
    ("codec/x.py", "import asyncio", "only node, transport and their callers are async"),
    ("store/x.py", "from spikemesh.crdt import Record", "may import coordinates, files"),
    ("store/x.py", "if True:\n    import torch.nn", "may import blake3"),
    ("transport/x.py", "from spikemesh.codec import Message", "does not interpret what it carries"),
    ("transport/x.py", "import torch", "does not interpret what it carries"),
    ("snn/x.py", "from spikemesh.train import Trainer", "neurons and layers"),
    ("train/x.py", "from spikemesh.transport import Transport", "without a network"),
    ("train/x.py", "from spikemesh.node import Node", "without a network"),
    ("node/x.py", "def f():\n    import torch", "a node runs without torch"),
    ("node/x.py", "from spikemesh.train import Trainer", "a node runs without torch"),
    ("node/x.py", "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    import spikemesh.snn", "without torch"),
    ("node/x.py", "import importlib\nimportlib.import_module('spikemesh.train')", "a node runs without torch"),
    ("node/x.py", "from importlib import import_module\nimport_module('torch')", "a node runs without torch"),
    ("node/x.py", "import time", "receives its clock"),
    ("node/x.py", "import random\nrandom.shuffle([])", "receives its clock and rng"),
    ("node/x.py", "from random import choice\nchoice([])", "receives its clock and rng"),
    ("checkpoint/x.py", "import torch", "torch inside a function"),
    ("checkpoint/x.py", "import torch\ndef f():\n    pass", "only to read a .pt file"),
    ("outer/x.py", "from spikemesh.models import SpikingLM", "does not depend on any model"),
    ("crdt/x.py", "from spikemesh import system", "the CRDT is pure"),
    ("demo/x.py", "import typer", "parses no arguments"),
    ("train/x.py", "import spikemesh.cli", "without a network"),
    ("node/x.py", "from spikemesh.cli import main", "receives its trainer"),
    ("errors.py", "import spikemesh.crdt", "no other subpackage"),
    ("__init__.py", "from spikemesh.crdt import Record", "must be cheap"),
    ("__init__.py", "from .train import Trainer", "must be cheap"),
    ("cli/x.py", "import pickle", "runs code from data"),
    ("train/x.py", "from pickle import loads", "runs code from data"),
    ("train/x.py", "import torch\ntorch.load('x')", "torch.load runs pickle"),
    ("train/x.py", "import torch as t\nload = t.load", "torch.load runs pickle"),
    ("checkpoint/x.py", "def f():\n    import torch\n    torch.load('x', weights_only=True)", "torch.load runs pickle"),
    ("train/x.py", "from torch import load as read\nread('x')", "torch.load runs pickle"),
    ("train/x.py", "import torch\ntorch.save({}, 'x')", "torch.save writes pickle"),
    ("train/x.py", "import numpy as np\nnp.load('x')", "numpy.load can run pickle"),
    ("codec/x.py", "f('x', allow_pickle=True)", "no pickle is ever loaded"),
    ("cli/x.py", "import torchvision", "parses and prints"),
    ("helpers/x.py", "import math", "unknown subpackage 'helpers'"),
    ("utils.py", "import math", "unknown subpackage 'utils'"),
]


@pytest.mark.parametrize(("path", "source", "reason"), VIOLATIONS)
def test_checker_reports_violation(path: str, source: str, reason: str) -> None:
    found = find_violations(source, path)
    assert any(reason in text for text in found), found


ALLOWED = [
    ("crdt/x.py", "import numpy as np\nfrom spikemesh.crdt.records import Record\nfrom . import orset\nimport math"),
    ("crdt/x.py", "class A:\n    def __hash__(self):\n        return hash(self.digest)"),
    ("crdt/x.py", "from spikemesh.errors import InvalidData\nfrom spikemesh import errors, coordinates"),
    ("checkpoint/x.py", "def f():\n    import torch"),
    ("checkpoint/io/torch_file.py", "def f():\n    import torch\n    torch.load('x', weights_only=True)"),
    ("node/x.py", "import asyncio\nimport random\nfrom spikemesh import __version__, transport"),
    ("cli/x.py", "import asyncio, torch, rich\nfrom ..train import data\nfrom spikemesh.cli.run import f"),
    ("__main__.py", "from spikemesh.cli import main"),
    ("train/x.py", "import torch\ntorch.nn.Module.load_state_dict"),
    ("node/clock.py", "import time\ntime.monotonic()"),
    ("node/x.py", "import random\ndef f(rng: random.Random): rng.random()"),
]


@pytest.mark.parametrize(("path", "source"), ALLOWED)
def test_checker_accepts_valid_code(path: str, source: str) -> None:
    assert find_violations(source, path) == []


# A syntax tree cannot show indirect imports, so these tests check what a fresh process loads.

TORCH_FREE = [
    subpackage
    for subpackage in ("kernels", "crdt", "codec", "store", "transport", "checkpoint", "node")
    if (PACKAGE / subpackage / "__init__.py").exists()
]


def test_no_torch_below_training() -> None:
    code = (
        "import importlib, sys\n"
        f"for name in {TORCH_FREE!r}:\n"
        "    importlib.import_module('spikemesh.' + name)\n"
        "    assert 'torch' not in sys.modules, f'spikemesh.{name} loads torch; a node must start without it'\n"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert result.returncode == 0, result.stderr


def test_importing_the_package_loads_no_heavy_dependency() -> None:
    code = (
        "import sys, spikemesh\n"
        "assert not {'numpy', 'torch', 'spikemesh.checkpoint'} & set(sys.modules)\n"
        "assert callable(spikemesh.merge) and 'torch' not in sys.modules\n"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert result.returncode == 0, result.stderr


def test_crdt_loads_no_network_or_event_loop() -> None:
    code = (
        "import sys, numpy, msgspec, blake3\n"
        "before = set(sys.modules)\n"
        "import spikemesh.crdt\n"
        "new = {name.partition('.')[0] for name in set(sys.modules) - before}\n"
        "bad = new & {'asyncio', 'socket', 'ssl', 'sqlite3', 'threading', 'random', 'secrets', 'subprocess'}\n"
        "assert not bad, f'importing crdt loads {sorted(bad)}'\n"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert result.returncode == 0, result.stderr
