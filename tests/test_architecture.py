"""Enforce the import rules of ARCHITECTURE.md by parsing every source file.

The rules let a thousand simulated nodes run without torch, training run without a network, and the CRDT be tested in
isolation.
"""

from __future__ import annotations

import ast
import pkgutil
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import spikemesh
from testbed.hang import HANG_S

PACKAGE = Path(__file__).parent.parent / "src" / "spikemesh"


ORDER = (
    "installation",
    "errors",
    "notices",
    "utils",
    "kernels",
    "checkpoint",
    "swarm",
    "run",
    "diloco",
    "public",
    "lm",
    "models",
    "snn",
    "api",
    "ui",
)
"""The parts of the package, from the lowest to the highest. None may import a later one."""


@dataclass(frozen=True)
class Layer:
    """The layers and third-party packages that one layer may import, and the reason for the restriction."""

    reason: str
    layers: frozenset[str] = frozenset()
    packages: frozenset[str] = frozenset()
    lazy_packages: frozenset[str] = frozenset()
    """Packages that may be imported only inside a function."""


def _layer(reason: str, layers: str = "", packages: str = "", lazy_packages: str = "") -> Layer:
    return Layer(reason, *(frozenset(names.split()) for names in (layers, packages, lazy_packages)))


UTILITIES = frozenset(
    {
        "installation",
        "errors",
        "notices",
        "utils.addresses",
        "utils.progress",
        "utils.system",
        "utils.titles",
        "utils.typed_values",
        "utils.units",
    }
)
"""Small modules that are quick to import. Every layer may import them, but `crdt` only `errors` and `utils.titles`."""

UTILS = "utils.system.activity utils.config utils.coordinates utils.files utils.hardware utils.http utils.retry"
NODE = "swarm.clock swarm.events swarm.extension swarm.identity swarm.ledger swarm.sync swarm.roles swarm.node"
SWARM = f"swarm.crdt swarm.codec swarm.store swarm.transport {NODE}"
BELOW_LEDGER = "utils.coordinates utils.files swarm.crdt swarm.codec swarm.store"
BELOW_SYNC = f"{BELOW_LEDGER} swarm.transport swarm.clock swarm.events swarm.identity swarm.ledger"
LEARNER_PARTS = "diloco.loss_requests diloco.round_length diloco.mirror diloco.drift_correction"
LEARNER = f"diloco.learner {LEARNER_PARTS}"
PUBLIC_SHARED = "public.protocol public.fragments public.signs public.limits public.reasons"
PUBLIC = f"public public.guest public.aggregator public.screening {PUBLIC_SHARED}"
LM = "lm lm.tokenizer lm.data"
SPIKING = "models.spiking.layers models.spiking.model models.spiking.inference models.spiking.pretrained"
MODELS = f"models {SPIKING}"
BELOW_LM = (
    f"{UTILS} {SWARM} kernels checkpoint run diloco diloco.outer diloco.policy diloco.ranks diloco.rounds {LEARNER}"
)

LAYERS: Mapping[str, Layer] = {
    **{name: _layer("utilities depend on nothing else") for name in UTILITIES},
    **{name: _layer("a new module here needs its own entry in LAYERS") for name in ("utils", "swarm", "ui")},
    "utils.system": _layer("the operating system is below everything", "", "platformdirs", "psutil wakepy"),
    "utils.system.activity": _layer("only a node that trains or screens imports this", "", "psutil pynvml"),
    "notices": _layer("a notice is plain data", "", "msgspec"),
    "utils.typed_values": _layer("every layer reads typed values in the same way", "", "msgspec"),
    "utils.config": _layer("the base class of all configs depends on no particular one", "", "msgspec"),
    "utils.coordinates": _layer("parameter indexing is the lowest layer", "", "numpy msgspec blake3"),
    "utils.files": _layer("file utilities are below everything that uses files", "", "msgspec", "huggingface_hub"),
    "utils.http": _layer("downloads need only an HTTP client", "", "httpx2"),
    "utils.retry": _layer("retrying knows only the kinds of failures", "utils.http"),
    "utils.hardware": _layer("describing the machine needs no other part of spikemesh", "", "msgspec", "torch"),
    "kernels": _layer("kernels operate on plain arrays", "utils.coordinates", "numpy"),
    "checkpoint": _layer(
        "merging needs torch only to read a .pt file",
        "kernels utils.files",
        "numpy blake3 xxhash msgspec",
        "torch",
    ),
    "swarm.crdt": _layer(
        "the CRDT is pure and needs only arrays and hashes", "utils.coordinates utils.titles", "numpy msgspec blake3"
    ),
    "swarm.codec": _layer(
        "encoding needs neither a disk nor a network",
        "utils.coordinates utils.files kernels swarm.crdt",
        "numpy msgspec blake3 cryptography",
    ),
    "swarm.extension": _layer("the interface for extensions knows none of them", "swarm.codec"),
    "swarm.store": _layer(
        "the store does not interpret what it stores", "utils.coordinates utils.files", "blake3 msgspec"
    ),
    "swarm.transport": _layer("the transport does not interpret what it carries", "", "iroh fsspec", "httpx2"),
    "swarm.clock": _layer("a clock needs only the operating system"),
    "swarm.events": _layer("events are plain data", "swarm.clock", "msgspec"),
    "swarm.identity": _layer("a key pair is only a file", "utils.files swarm.crdt swarm.codec", "blake3 cryptography"),
    "swarm.ledger": _layer("the ledger never uses the network", BELOW_LEDGER, "numpy msgspec blake3"),
    "swarm.sync": _layer(
        "a node runs without torch and knows nothing about the model",
        f"{BELOW_SYNC} swarm.extension",
        "numpy msgspec blake3",
    ),
    "swarm.roles": _layer(
        "a role only adds to what every node does", f"{BELOW_SYNC} swarm.sync", "numpy msgspec blake3"
    ),
    "swarm.node": _layer(
        "the node only puts its parts together", f"{BELOW_SYNC} swarm.extension swarm.sync swarm.roles"
    ),
    "run": _layer(
        "a run receives its model as functions and plain data, and displays nothing",
        f"{UTILS} {SWARM} kernels checkpoint",
        "numpy msgspec blake3 tomli_w",
        "torch tensorboard wandb",
    ),
    "diloco.outer": _layer(
        "the outer optimizer does not depend on any model",
        "utils.config utils.coordinates utils.files swarm.crdt swarm.codec",
        "numpy torch msgspec",
    ),
    "diloco.ranks": _layer("the processes of one worker only exchange tensors", "", "numpy torch msgspec"),
    "diloco.loss_requests": _layer("the requests only pass between two threads", UTILS),
    "diloco.round_length": _layer("the length of a round follows only from measured times"),
    "diloco.mirror": _layer("a mirror only copies weights", f"{UTILS} diloco.outer", "numpy"),
    "diloco.drift_correction": _layer(
        "the correction reads the other workers' updates", f"{UTILS} {SWARM} diloco.outer", "numpy"
    ),
    "diloco.learner": _layer(
        "the learner works on weights, and knows no node",
        f"{UTILS} swarm.crdt swarm.codec diloco.outer {LEARNER_PARTS}",
        "numpy",
    ),
    "diloco.policy": _layer(
        "a policy only connects a learner to a node", f"{UTILS} {SWARM} diloco.outer diloco.learner", "msgspec"
    ),
    "diloco.rounds": _layer(
        "the node's side of training needs no torch",
        f"{UTILS} {SWARM} run diloco.outer diloco.policy",
        "msgspec blake3",
    ),
    "diloco": _layer(
        "an attached model needs none of our own models",
        f"{UTILS} swarm.crdt swarm.codec swarm.store {NODE} run {LEARNER} "
        "diloco.outer diloco.policy diloco.ranks diloco.rounds",
        "numpy torch msgspec blake3 transformers",
    ),
    "public.protocol": _layer(
        "messages know neither side", "swarm.crdt swarm.codec swarm.sync swarm.transport", "msgspec"
    ),
    "public.fragments": _layer("fragments are plain arithmetic", "utils.coordinates"),
    "public.signs": _layer("a format needs only arrays", "utils.files utils.coordinates", "numpy"),
    "public.limits": _layer("the limits are plain arithmetic", "swarm.crdt swarm.codec public.protocol"),
    "public.reasons": _layer("`status` must start quickly"),
    "public.screening": _layer(
        "screening is arithmetic, which the benchmarks run without a node",
        f"utils.coordinates utils.files swarm.crdt swarm.codec {PUBLIC_SHARED}",
        "numpy msgspec blake3",
    ),
    "public.guest": _layer(
        "a guest knows its aggregator only by its receipts",
        f"{UTILS} {SWARM} {LEARNER} diloco.outer diloco.policy {PUBLIC_SHARED}",
        "numpy msgspec blake3",
    ),
    "public.aggregator": _layer(
        "an aggregator knows its guests only by their submissions, and does not train",
        f"{UTILS} {SWARM} run {PUBLIC_SHARED} public.screening",
        "numpy msgspec blake3",
    ),
    "public": _layer("a public run receives its model as functions", f"{SWARM} run {PUBLIC}", "msgspec"),
    "lm.tokenizer": _layer(
        "only learning a tokenizer and the sandbox of a foreign one need a library",
        "kernels",
        "numpy msgspec",
        "tokenizers transformers jinja2",
    ),
    "models.spiking.layers": _layer(
        "neurons and layers do not depend on any model",
        "kernels lm.tokenizer utils.hardware utils.system.activity",
        "numpy torch triton blake3",
    ),
    "models.spiking.pretrained": _layer("the shipped model is only a file", ""),
    "models.spiking.model": _layer(
        "a model needs no network, and no file but its own",
        f"{UTILS} kernels swarm.codec diloco.outer lm lm.tokenizer lm.train "
        "models.spiking.layers models.spiking.pretrained",
        "numpy torch msgspec",
    ),
    "models.spiking.inference": _layer(
        "inference runs without torch", "kernels lm lm.tokenizer models.spiking.model", "numpy"
    ),
    "lm.data": _layer(
        "a worker streams text without any library that its format does not need",
        "utils.files utils.http utils.retry lm.tokenizer",
        "numpy msgspec blake3",
        "pyarrow huggingface_hub fsspec s3fs",
    ),
    "lm": _layer(
        "the modules of lm know a model only as a family, and display nothing",
        f"{BELOW_LM} {PUBLIC} {LM} lm.train",
        "numpy msgspec blake3 torch",
        "safetensors",
    ),
    "lm.train": _layer(
        "training knows a model only as a family, a dataset only as batches, and nothing of peers",
        f"{UTILS} swarm.codec run diloco diloco.outer diloco.ranks {LEARNER} {LM}",
        "numpy torch msgspec blake3",
    ),
    "models.transformers": _layer(
        "a family needs no other family",
        f"{UTILS} swarm.codec diloco.outer {LM} lm.train",
        "numpy torch msgspec blake3 transformers tokenizers huggingface_hub safetensors jinja2",
    ),
    "models": _layer(
        "the modules of models connect the families to runs and checkpoints, and display nothing",
        f"{BELOW_LM} {LM} lm.train {SPIKING} models.transformers",
        "numpy msgspec blake3 torch lm_eval",
    ),
    "models.spiking.export": _layer(
        "an export only reads a model and writes files",
        f"utils.files swarm.codec run {LM} {MODELS}",
        "numpy torch transformers",
    ),
    "snn": _layer("snn only gives the layers their public name", "models.spiking.layers"),
    "api": _layer("the Python API only connects runs to the model", f"utils.files {NODE} run lm lm.train models"),
    "ui.display": _layer(
        "display only formats results", f"utils.files {NODE} run lm models.spiking.inference", "msgspec matplotlib rich"
    ),
    "ui.dashboard": _layer(
        "the dashboard knows a node only by its files",
        f"utils.files swarm.crdt {NODE} run lm models ui.display",
        "msgspec starlette uvicorn prometheus_client",
    ),
    "ui.site": _layer(
        "the site only gathers and uploads the page, the ticket and the installer",
        "utils.files utils.http utils.retry swarm.crdt swarm.events run lm lm.data lm.tokenizer models ui.dashboard",
        "msgspec packaging",
    ),
    "ui.demo": _layer(
        "the demo orchestrates runs and parses no arguments",
        f"{UTILS} run {LM} {MODELS} ui.display ui.dashboard ui.site",
        "rich",
    ),
    "ui.cli": _layer(
        "a subcommand only parses and prints",
        f"{UTILS} {SWARM} kernels checkpoint run diloco diloco.ranks diloco.rounds {LEARNER} public.reasons "
        f"{LM} lm.train {MODELS} models.spiking.export ui.display ui.dashboard ui.site ui.demo",
        "torch numpy msgspec typer rich",
    ),
    "__init__": _layer(
        "importing the package must be cheap",
        "checkpoint run diloco lm lm.tokenizer models models.spiking.model models.spiking.inference "
        "models.spiking.export api ui.display ui.dashboard",
    ),
    "__main__": _layer("the entry point only starts the command line", "ui.cli"),
}
"""A module is in the layer with the longest matching name, so `lm/plan/` is in `lm` but `lm/data/` is not."""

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

ASYNC_LAYERS = frozenset(
    {"swarm.clock", "swarm.sync", "swarm.roles", "swarm.node", "swarm.transport", "run", "diloco", "diloco.rounds"}
    | {"public", "public.guest", "public.aggregator", "lm", "ui.dashboard", "ui.demo", "ui.cli"}
)

SIMULATED_LAYERS = frozenset({*NODE.split(), *PUBLIC.split(), "diloco.policy", "diloco.rounds"})
INJECTED = "a node receives its clock and rng as arguments, so that simulations are reproducible"
UNSAFE = frozenset(["pickle", "cPickle", "_pickle", "dill", "cloudpickle", "joblib", "shelve", "marshal"])

FORBIDDEN_CALLS = {
    "torch.load": "torch.load runs pickle; tensors come from safetensors, or through checkpoint/io/torch_file.py",
    "torch.save": "torch.save writes pickle; tensors go into safetensors",
    "numpy.load": "numpy.load can run pickle; tensors come from safetensors",
}

FACTORY_NAMES = "arange as_tensor empty eye full linspace ones rand randint randn tensor zeros"
FACTORIES = frozenset(f"torch.{name}" for name in FACTORY_NAMES.split())
"""Without the argument `device`, these follow `torch.set_default_device`. Only a model should do that."""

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


def find_imports(nodes: list[ast.AST], module: str) -> Iterator[Import]:
    """Yield the full name of every module that a file imports, including through `import_module("...")`.

    `nodes` are all nodes of the file's syntax tree, and `module` is its package. Each imported name is appended to its
    module, because it may be a submodule.
    """
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)]
    for node in nodes:
        match node:
            case ast.Import():
                names = [alias.name for alias in node.names]
            case ast.ImportFrom():
                parents = module.split(".")[: len(module.split(".")) - node.level + 1] if node.level else []
                base = ".".join([*parents, *([node.module] if node.module else [])])
                names = [f"{base}.{alias.name}" for alias in node.names]
            case ast.Call(func=func, args=[ast.Constant(value=str(name)), *_]) if _dotted(func).endswith(
                ("import_module", "__import__")
            ):
                names = [name]
            case _:
                continue
        is_lazy = any(_contains(function, node) for function in functions)
        for name in names:
            yield Import(name, node.lineno, is_lazy)


def _contains(outer: ast.stmt | ast.expr, inner: ast.stmt | ast.expr) -> bool:
    return outer.lineno <= inner.lineno <= outer.end_lineno


def _dotted(node: ast.AST) -> str:
    """Return an attribute chain such as `a.b.c` as a string, ignoring any leading expression."""
    match node:
        case ast.Name(id=name):
            return name
        case ast.Attribute(value=value, attr=attr):
            return f"{_dotted(value)}.{attr}".lstrip(".")
        case _:
            return ""


def find_layer(module: str) -> str | None:
    """Return the layer of a dotted name within the package, such as `swarm.crdt.records`."""
    matches = [name for name in LAYERS if f"{module}.".startswith(f"{name}.")]
    return max(matches, key=len, default=None)


def find_violations(source: str, path: str) -> list[str]:
    """Return the rule violations in `source`, treated as the file at `path` within the package."""
    parts = Path(path).with_suffix("").parts
    layer = find_layer(".".join(parts))
    if layer is None:
        return [f"{path}: unknown subpackage {parts[0]!r}; add it to ARCHITECTURE.md and to LAYERS, or move the file"]
    nodes = list(ast.walk(ast.parse(source)))
    found = [*_import_violations(nodes, layer, path), *_call_violations(nodes, layer, path)]
    return [f"{path}:{line}: {text}" for line, text in sorted(found)]


def _import_violations(nodes: list[ast.AST], layer: str, path: str) -> Iterator[tuple[int, str]]:
    rule = LAYERS[layer]
    package = ".".join(("spikemesh", *Path(path).parts[:-1]))
    for item in find_imports(nodes, package):
        if item.top in UNSAFE:
            yield item.line, f"imports {item.module}: it runs code from data, and no bytes from outside are trusted"
        elif item.top == "spikemesh":
            if not _may_import(layer, item.module):
                allowed = ", ".join(sorted(rule.layers)) or "no other subpackage"
                yield item.line, f"{layer} imports {item.module}, but may import {allowed}: {rule.reason}"
        elif item.top in sys.stdlib_module_names:
            yield from _stdlib_violations(item, layer, path)
        elif item.top == "lazy_loader" and path.endswith("__init__.py"):
            continue
        elif item.top not in rule.packages and not (item.is_lazy and item.top in rule.lazy_packages):
            allowed = ", ".join(sorted(rule.packages)) or "no third-party package"
            late = f" (and {', '.join(sorted(rule.lazy_packages))} inside a function)" if rule.lazy_packages else ""
            yield item.line, f"{layer} imports {item.module}, but may import {allowed}{late}: {rule.reason}"


def _may_import(layer: str, module: str) -> bool:
    """Return whether `layer` may import this part of spikemesh. A public name such as `spikemesh.join` has no layer."""
    if module == "spikemesh.__version__":
        return True
    target = find_layer(module.removeprefix("spikemesh."))
    utilities = {"errors"} if layer == "swarm.crdt" else UTILITIES
    return target in {layer, *utilities, *LAYERS[layer].layers}


def _stdlib_violations(item: Import, layer: str, path: str) -> Iterator[tuple[int, str]]:
    if layer == "swarm.crdt" and item.top not in PURE_STDLIB:
        yield item.line, f"crdt imports {item.module}: the CRDT uses no file, socket, clock, thread or randomness"
    elif layer in SIMULATED_LAYERS and item.top in ("time", "datetime", "secrets") and path != "swarm/clock.py":
        yield item.line, f"node imports {item.module}: {INJECTED}"
    elif item.top == "asyncio" and layer not in ASYNC_LAYERS:
        yield item.line, f"{layer} imports asyncio: only node, transport and their callers are async"


def _call_violations(nodes: list[ast.AST], layer: str, path: str) -> Iterator[tuple[int, str]]:
    aliases = _aliases(nodes)
    for node in nodes:
        if isinstance(node, ast.Attribute | ast.Name):
            head, _, rest = _dotted(node).partition(".")
            name = f"{aliases.get(head, head)}.{rest}".rstrip(".")
            if name in FORBIDDEN_CALLS and (path, name) not in GUARDED_CALLS:
                yield node.lineno, f"uses {name}: {FORBIDDEN_CALLS[name]}"
            if layer in SIMULATED_LAYERS and name.startswith("random.") and name != "random.Random":
                yield node.lineno, f"node uses {name}: {INJECTED}"
            if layer == "swarm.crdt" and name.startswith("numpy.random"):
                yield node.lineno, "crdt uses numpy.random: the CRDT has no randomness"
        is_factory = isinstance(node, ast.Call) and _dotted(node.func) in FACTORIES
        if (
            is_factory
            and not layer.startswith(("lm", "models", "ui"))
            and all(item.arg != "device" for item in node.keywords)
        ):
            yield node.lineno, "creates a tensor without `device`: the user's script may have set a default device"
        if isinstance(node, ast.keyword) and node.arg == "allow_pickle":
            yield node.value.lineno, "passes allow_pickle: no pickle is ever loaded"
        is_call = isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
        if layer == "swarm.crdt" and is_call and node.func.id in IMPURE_CALLS and not _inside_hash(nodes, node):
            yield node.lineno, f"crdt calls {node.func.id}: the merge is a function of its arguments and nothing else"


def _aliases(nodes: list[ast.AST]) -> dict[str, str]:
    """Map each local name to what it was imported as: np -> numpy, load -> torch.load."""
    names: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            names.update((alias.asname, alias.name) for alias in node.names if alias.asname)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.update((alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names)
    return names


def _inside_hash(nodes: list[ast.AST], call: ast.Call) -> bool:
    """Return whether `call` is inside a `__hash__` method, the only place where `hash` is allowed."""
    return any(
        isinstance(node, ast.FunctionDef) and node.name == "__hash__" and _contains(node, call) for node in nodes
    )


FILES = sorted(path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.py"))
STUBS = sorted(path.relative_to(PACKAGE).as_posix() for path in PACKAGE.rglob("*.pyi"))


@pytest.mark.parametrize("path", [*FILES, *STUBS])
def test_imports_follow_the_rules(path: str) -> None:
    found = find_violations((PACKAGE / path).read_text(encoding="utf-8"), path)
    assert not found, "\n".join(found)


@pytest.mark.parametrize("folder", ["testbed", "tests", "benchmarks"])
def test_tests_and_benchmarks_share_code_only_through_the_testbed(folder: str) -> None:
    """This searches the text, to also find the imports of embedded scripts, and modules that run with `-m`."""
    others = "|".join({"tests", "benchmarks"} - {folder})
    pattern = re.compile(rf'^ *(from|import) ({others})\b|"({others})\.\w', re.MULTILINE)
    paths = list((Path(__file__).parents[1] / folder).rglob("*.py"))
    assert paths
    assert [path for path in paths if pattern.search(path.read_text(encoding="utf-8"))] == []


def test_no_folder_has_more_than_20_source_files() -> None:
    suffixes = (".py", ".c", ".h", ".cpp", ".hpp")
    sizes = Counter(path.parent for path in PACKAGE.rglob("*") if path.suffix in suffixes)
    assert not [folder for folder, size in sizes.items() if size > 20]


def test_layers_have_no_import_cycle() -> None:
    graph = {name: set(layer.layers) - {name} for name, layer in LAYERS.items()}
    # Training takes a `Family`, whose defaults are in `lm.train`. The test of the files' cycles covers these two.
    graph["lm.train"].remove("lm")
    TopologicalSorter(graph).prepare()  # It raises an error that names a cycle.


@pytest.mark.parametrize("name", sorted(LAYERS.keys() - {"__init__", "__main__"}))
def test_no_rule_allows_importing_a_higher_part(name: str) -> None:
    """In particular, `swarm`, `run` and `diloco` never import `lm`, and `run` never imports `diloco`."""
    position = ORDER.index(name.partition(".")[0])
    imported_parts = {layer.partition(".")[0] for layer in LAYERS[name].layers}
    assert imported_parts <= set(ORDER[: position + 1])


def test_rules_name_only_layers_that_exist() -> None:
    used = {find_layer(path.removesuffix(".py").replace("/", ".")) for path in FILES}
    allowed = {name for layer in LAYERS.values() for name in layer.layers}
    assert allowed <= LAYERS.keys() == used


def test_no_subpackage_has_the_name_of_a_public_function() -> None:
    """Importing a subpackage sets the package's attribute of that name, which would replace the function."""
    submodules = {module.name for module in pkgutil.iter_modules([str(PACKAGE)])}
    assert submodules & set(spikemesh.__all__) == {"errors"}


def build_import_graph() -> dict[str, set[str]]:
    """Map each file to the files that it imports, including imports inside functions."""
    graph: dict[str, set[str]] = {}
    for path in FILES:
        package = ".".join(("spikemesh", *Path(path).parts[:-1]))
        tree = ast.parse((PACKAGE / path).read_text(encoding="utf-8"))
        found = find_imports(list(ast.walk(tree)), package)
        graph[path] = {file for item in found for file in _defining_file(item.module)} - {path}
    return graph


def _defining_file(module: str) -> Iterator[str]:
    """Yield the file that defines a dotted module or attribute name, if it is in the package."""
    stem = module.removeprefix("spikemesh").strip(".").replace(".", "/")
    candidates = (f"{stem}.py", f"{stem}/__init__.py", f"{stem.rpartition('/')[0]}.py")
    yield from [name for name in candidates if name in FILES][:1]


def test_files_have_no_import_cycle() -> None:
    graph = build_import_graph()
    assert len(graph["swarm/node.py"]) > 5
    TopologicalSorter(graph).prepare()  # It raises an error that names a cycle.


# Tests of the checker: each line must be reported, with the given reason, when it appears in the given file.

VIOLATIONS = [
    ("diloco/ranks.py", "import torch\ntorch.zeros(1)", "default device"),
    ("swarm/crdt/x.py", "import os", "no file, socket, clock"),
    ("swarm/crdt/x.py", "from time import monotonic", "no file, socket, clock"),
    ("swarm/crdt/x.py", "def f():\n    import random", "no file, socket, clock"),
    ("swarm/crdt/x.py", "import numpy as np\nnp.random.default_rng()", "no randomness"),
    ("swarm/crdt/x.py", "from numpy import random\nrandom.random()", "no randomness"),
    ("swarm/crdt/x.py", "open('x')", "function of its arguments"),
    ("swarm/crdt/x.py", "def f(x):\n    return hash(x)", "function of its arguments"),
    (
        "swarm/crdt/x.py",
        "from spikemesh.swarm.codec import decode_record",
        "may import utils.coordinates, utils.titles:",
    ),
    ("swarm/crdt/x.py", "from ..store import Store", "may import utils.coordinates, utils.titles:"),
    ("swarm/crdt/x.py", "from .. import store", "may import utils.coordinates, utils.titles:"),
    ("swarm/codec/x.py", "from spikemesh.swarm import node", "may import kernels, swarm.crdt, utils"),
    ("swarm/codec/x.py", "import spikemesh.swarm.transport.base as m", "may import kernels, swarm.crdt, utils"),
    ("swarm/codec/x.py", "import asyncio", "only node, transport and their callers are async"),
    ("swarm/store/x.py", "if True:\n    import torch.nn", "may import blake3"),
    ("swarm/sync/x.py", "def f():\n    import torch", "a node runs without torch"),
    ("swarm/sync/x.py", "import importlib\nimportlib.import_module('spikemesh.lm.train')", "a node runs without torch"),
    ("swarm/sync/x.py", "from importlib import import_module\nimport_module('torch')", "a node runs without torch"),
    ("swarm/sync/x.py", "import time", "receives its clock"),
    ("swarm/sync/x.py", "import random\nrandom.shuffle([])", "receives its clock and rng"),
    ("swarm/sync/x.py", "from random import choice\nchoice([])", "receives its clock and rng"),
    ("checkpoint/x.py", "import torch", "torch inside a function"),
    ("checkpoint/x.py", "import torch\ndef f():\n    pass", "only to read a .pt file"),
    ("swarm/crdt/x.py", "from spikemesh.utils import system", "the CRDT is pure"),
    ("errors.py", "import spikemesh.swarm.crdt", "no other subpackage"),
    ("__init__.py", "from spikemesh.swarm.crdt import Record", "must be cheap"),
    ("__init__.py", "from .lm.train import Trainer", "must be cheap"),
    ("ui/cli/x.py", "import pickle", "runs code from data"),
    ("lm/train/x.py", "from pickle import loads", "runs code from data"),
    ("lm/train/x.py", "import torch\ntorch.load('x')", "torch.load runs pickle"),
    ("lm/train/x.py", "import torch as t\nload = t.load", "torch.load runs pickle"),
    ("checkpoint/x.py", "def f():\n    import torch\n    torch.load('x', weights_only=True)", "torch.load runs pickle"),
    ("lm/train/x.py", "from torch import load as read\nread('x')", "torch.load runs pickle"),
    ("lm/train/x.py", "import torch\ntorch.save({}, 'x')", "torch.save writes pickle"),
    ("lm/train/x.py", "import numpy as np\nnp.load('x')", "numpy.load can run pickle"),
    ("swarm/codec/x.py", "f('x', allow_pickle=True)", "no pickle is ever loaded"),
    ("ui/cli/x.py", "import torchvision", "parses and prints"),
    ("helpers/x.py", "import math", "unknown subpackage 'helpers'"),
    ("misc.py", "import math", "unknown subpackage 'misc'"),
    ("swarm/x.py", "import numpy", "needs its own entry"),
    ("run/x.py", "from spikemesh import SpikingLM", "receives its model"),
    ("swarm/node.py", "from spikemesh.public.protocol import Receipt", "only puts its parts together"),
    ("swarm/sync/x.py", "import spikemesh.public.signs", "a node runs without torch"),
    ("run/x.py", "def f():\n    from spikemesh.public import status", "receives its model"),
    ("diloco/x.py", "from spikemesh.public.guest.rounds import GuestRounds", "an attached model"),
    ("diloco/rounds/x.py", "from spikemesh.public.limits import get_round_s", "the node's side of training"),
    ("run/x.py", "import spikemesh", "receives its model"),
]


@pytest.mark.parametrize(("path", "source", "reason"), VIOLATIONS)
def test_checker_reports_violation(path: str, source: str, reason: str) -> None:
    found = find_violations(source, path)
    assert any(reason in text for text in found), found


@pytest.mark.parametrize("path", ["hook.py", "learner.py", "policy.py", "rounds/manager.py"])
def test_training_leaves_guests_to_their_policy(path: str) -> None:
    assert not re.search("guest|aggregat", (PACKAGE / "diloco" / path).read_text("utf-8"), re.IGNORECASE)


# A syntax tree cannot show indirect imports, so these tests check what a fresh process loads.

TORCH_FREE = [
    "kernels",
    "checkpoint",
    *SWARM.split(),
    "diloco.rounds.worker",
    "public.extension",
    "public.guest.rounds",
    "run.join",
    "run.admin.commands",
    "api",
]


def list_loaded_modules(code: str) -> set[str]:
    command = [sys.executable, "-c", f"{code}\nimport sys\nprint(*sys.modules)"]
    return set(subprocess.check_output(command, text=True, timeout=HANG_S).split())


@pytest.mark.long
def test_no_torch_below_training() -> None:
    imports = "".join(f"import spikemesh.{name}\n" for name in TORCH_FREE)
    assert "torch" not in list_loaded_modules(imports + "from spikemesh import merge")


@pytest.mark.long
def test_importing_the_package_loads_no_heavy_dependency() -> None:
    assert not list_loaded_modules("import spikemesh") & {"numpy", "torch", "spikemesh.checkpoint"}


@pytest.mark.long
def test_crdt_loads_no_network_or_event_loop() -> None:
    new = list_loaded_modules("import spikemesh.swarm.crdt") - list_loaded_modules("import numpy, msgspec, blake3")
    assert not new & {"asyncio", "socket", "ssl", "sqlite3", "threading", "random", "secrets", "subprocess"}
