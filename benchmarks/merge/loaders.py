"""Check that transformers and diffusers load the folders that `spikemesh merge` writes.

`scripts/check_loaders.py` creates pairs of tiny models offline, the command line merges them, and the script compares
every loaded element with the expected value.

The cases cover single files, shards, dtype conversion, tied weights, remote code and variants.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

from benchmarks.common.report import Report

LIBRARIES = ("transformers", "diffusers", "torch")
SCRIPT = Path(__file__).parent / "scripts" / "check_loaders.py"
OFFLINE = {"HF_HUB_OFFLINE": "1", "TRANSFORMERS_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "PYTHONPATH": ""}
SHARDED = ("--shard-size", "2KB")
MERGES: dict[str, dict[str, tuple[str, ...]]] = {
    "llama": {"ab": (), "ab-f32": ("--dtype", "f32"), "ab-shards": SHARDED, "a-f16": ("--dtype", "f16")},
    "tied": {"ab": (), "ab-shards-f32": (*SHARDED, "--dtype", "f32")},
    "bin": {"ab": ()},
    "remote": {"ab": (), "ab-bf16": ("--dtype", "bf16")},
    "unet": {"ab": (), "ab-shards": SHARDED},
    "variant": {"ab": (), "ab-shards": SHARDED},
}
"""The merge options for each case and output name. The letters before the first dash of a name select the inputs.

In `bin`, the file contains both the tied head and the embedding.
"""
NOTES = {
    "wrong_elements": "elements that are not the active mean",
    "missing_tensors": "tensors that the loaded model lacks",
    "wrong_dtypes": "tensors whose dtype differs from the file's",
    "wrong_keys": "keys that the loader missed or did not expect",
    "untied": "heads that are not tied to the embedding",
    "tokenizer": "tokenizers or chat templates with wrong output",
}


def run_script(action: str, folder: Path) -> str:
    environment_variables = {"HF_HOME": str(folder / "home"), "PATH": os.environ["PATH"]}
    command = [sys.executable, str(SCRIPT), action, str(folder)]
    return subprocess.run(
        command, check=True, stdout=subprocess.PIPE, text=True, env={**OFFLINE, **environment_variables}
    ).stdout


def merge_all(folder: Path) -> None:
    for case, outputs in MERGES.items():
        for output, options in outputs.items():
            inputs = output.split("-")[0]
            command = [sys.executable, "-m", "spikemesh", "merge", *inputs, "-o", f"out-{output}", *options]
            subprocess.run(command, check=True, stdout=sys.stderr, cwd=folder / case)


def main() -> int:
    report = Report(__file__, __doc__)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        run_script("make", folder)
        merge_all(folder)
        checks = [json.loads(line) for line in run_script("check", folder).splitlines()]
    report.record("loaders", ", ".join(f"{name}=={version(name)}" for name in LIBRARIES), "versions", note="")
    report.at_least(
        "folders", len(checks), "folders loaded", target=sum(map(len, MERGES.values())), note="all merged folders"
    )
    for line in checks:
        for key, note in NOTES.items():
            if key in line:
                report.at_most(f"{line['case']}.{line['out']}.{key}", line[key], "wrong", target=0, note=note)
    return report.finish()
