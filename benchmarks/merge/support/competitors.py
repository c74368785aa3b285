"""Run crdt-merge and mergekit in their own virtual environment, as their READMEs describe.

crdt-merge 0.11.0 has two entry points. `ModelMerge.merge` takes dictionaries of torch tensors and is the faster one.
`ModelMerge.crdt_merge` gives the CRDT guarantee, needs NumPy arrays, and identifies inputs by name. The command
`crdt-merge model merge` fails immediately, because it passes an unknown argument to its own class, so a short script
reads and writes the files instead.

mergekit 0.1.5 is run through its `mergekit-pytorch` command.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.environments import ensure_environment
from benchmarks.merge.support.meter import Run, measure

SCRIPTS = Path(__file__).parents[1] / "scripts"
PACKAGES = ("crdt-merge[model]==0.11.0", "mergekit==0.1.5")
OFFLINE = {"HF_HUB_OFFLINE": "1", "PYTHONPATH": ""}
LIMIT_S = 300


class Competitors:
    """Runs the other tools in a virtual environment under `folder`, which is created unless it exists."""

    def __init__(self, folder: Path) -> None:
        self._bin = ensure_environment(folder, packages=PACKAGES)

    def crdt_merge(self, inputs: Sequence[Path], out: Path, *, crdt: bool = False) -> Run:
        """Measure crdt-merge's weight average."""
        method = "crdt_merge" if crdt else "merge"
        script = [self._bin / "python", SCRIPTS / "run_crdt_merge.py", method, out, *inputs]
        return measure(script, limit_s=LIMIT_S, environment=OFFLINE)

    def mergekit(self, inputs: Sequence[Path], out: Path, *, base: Path | None = None) -> Run:
        """Measure a `linear` merge, or `ties` with density 1 if there is a base. It writes `out/model.safetensors`."""
        config = out.with_suffix(".yaml")
        config.write_text(_format_config(inputs, base))
        command = [self._bin / "mergekit-pytorch", config, out, "--quiet"]
        return measure(command, limit_s=LIMIT_S, environment=OFFLINE)


def _format_config(inputs: Sequence[Path], base: Path | None) -> str:
    """Format a mergekit config by hand, which avoids a dependency on a YAML library."""
    lines = ["merge_method: " + ("ties" if base else "linear"), "dtype: float32"]
    if base:
        lines.append(f"base_model: {base}")
    lines.append("models:")
    for path in inputs:
        lines.append(f"- model: {path}")
    lines.append("parameters:\n  weight: 1.0" + ("\n  density: 1.0" if base else ""))
    return "\n".join(lines) + "\n"
