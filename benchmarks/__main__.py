"""Run one benchmark, or list all of them when no name is given."""

from __future__ import annotations

import ast
import difflib
import importlib
import os
import sys
import tempfile
from pathlib import Path

PACKAGE = Path(__file__).parent
SUBJECTS = ("kernels", "model", "edge", "merge", "swarm", "byzantine")
USAGE = """usage: python -m benchmarks NAME [--commit] [options]

A benchmark prints one JSON line per result, and exits with 1 if a check fails.
--commit also saves the results in benchmarks/results. NAME --help shows the other options."""


def find_benchmarks() -> dict[str, Path]:
    """Return the source file of each benchmark, by name."""
    return {path.stem: path for subject in SUBJECTS for path in sorted((PACKAGE / subject).glob("[!_]*.py"))}


def read_summary(path: Path) -> str:
    """Return the first line of a module's docstring without importing the module, which may load torch."""
    return (ast.get_docstring(ast.parse(path.read_text())) or "").partition("\n")[0]


def print_listing(benchmarks: dict[str, Path]) -> None:
    """Print the usage and the benchmarks, grouped by subject."""
    print(USAGE)
    width = max(map(len, benchmarks))
    for subject in SUBJECTS:
        print(f"\n{subject}: {read_summary(PACKAGE / subject / '__init__.py')}")
        for name, path in benchmarks.items():
            if path.parent.name == subject:
                print(f"  {name:{width}}  {read_summary(path)}")


def main() -> int:
    """Return the benchmark's exit code, or 2 if its name is unknown."""
    benchmarks = find_benchmarks()
    if len(sys.argv) == 1 or sys.argv[1] in ("-h", "--help"):
        print_listing(benchmarks)
        return 0
    name = sys.argv.pop(1)  # The benchmark parses the remaining arguments.
    if name not in benchmarks:
        hint = "".join(f" Did you mean {match}?" for match in difflib.get_close_matches(name, benchmarks, n=1))
        print(f"Unknown benchmark {name!r}.{hint} Run `python -m benchmarks` to list them.", file=sys.stderr)
        return 2
    # Every run that a benchmark creates has an admin key, which must not end up in the developer's home folder.
    with tempfile.TemporaryDirectory(prefix="spikemesh-admin-keys-") as keys:
        os.environ["SPIKEMESH_ADMIN_KEYS"] = keys
        exit_code: int = importlib.import_module(f"benchmarks.{benchmarks[name].parent.name}.{name}").main()
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
