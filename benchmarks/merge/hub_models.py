"""Published models, merged as their users would: does the result load, and is every weight the mean of both?

They are downloaded from the Hugging Face hub (1.7 GB), merged by the command line, and loaded by transformers, in the
environment of `loaders.py`. Their files call the same weights by different names: BERT's first ones say
`LayerNorm.gamma`, a model without its head has no `bert.` before its names, and one has twice as many layers.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.environments import environment
from benchmarks.common.report import Report
from benchmarks.merge.support.hf_environment import PACKAGES, PLACE

SCRIPT = Path(__file__).parent / "scripts" / "check_hub_models.py"


@dataclass(frozen=True)
class Case:
    """Models to merge, by their names on the hub, and the class of transformers that a user loads the result with."""

    kind: str
    inputs: Sequence[str]
    base: str | None = None


BERT, NAMES = "google-bert/bert-base-cased", "dslim/bert-base-NER"
CASES = {
    "bert": Case("AutoModel", (BERT, NAMES)),
    "names": Case("AutoModelForTokenClassification", (NAMES,), base=BERT),
    "search": Case("AutoModel", ("sentence-transformers/all-MiniLM-L6-v2", "cross-encoder/ms-marco-MiniLM-L6-v2")),
    "gpt2": Case("AutoModelForCausalLM", ("openai-community/gpt2", "distilbert/distilgpt2")),
}
NOTES = {
    "apart": "elements that are not the mean of the models that have them",
    "keys": "weights that the loader missed, or that have another shape than it expects",
}


def ask(python: Path, *words: str) -> dict[str, str | int]:
    """What the script says that runs where transformers is."""
    command = [str(python), str(SCRIPT), *words]
    found: dict[str, str | int] = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES])
    report = Report(__file__, parser=parser)
    python = environment(PLACE, packages=PACKAGES) / "python"
    for name in report.arguments.cases:
        case = CASES[name]
        folders = ask(python, "get", *case.inputs, *([case.base] if case.base else []))
        inputs = [str(folders[model]) for model in case.inputs]
        with tempfile.TemporaryDirectory() as place:
            out = str(Path(place) / "merged")
            base = ["--base", str(folders[case.base])] if case.base else []
            command = [sys.executable, "-m", "spikemesh", "merge", *inputs, *base, "-o", out]
            subprocess.run(command, check=True, stdout=sys.stderr)
            found = ask(python, "check", case.kind, out, *inputs)
        report.record(f"{name}.compared", found["compared"], "elements", note=f"{case.kind} of {', '.join(folders)}")
        for key, note in NOTES.items():
            report.at_most(f"{name}.{key}", int(found[key]), "wrong", target=0, note=note)
    return report.finish()
