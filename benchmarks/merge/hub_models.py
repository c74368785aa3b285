"""Merge published Hugging Face models, and check that the result loads and equals their mean.

The models are downloaded from the hub (1.7 GB), merged by the command line, and loaded by transformers in the
environment of the `loaders` benchmark. Their tensor names do not match: the original BERT uses `LayerNorm.gamma`, a
model without a head lacks the `bert.` prefix, and one model has twice as many layers as its partner.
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

from benchmarks.common.environments import ensure_environment
from benchmarks.common.report import Report
from benchmarks.merge.support.hf_environment import ENVIRONMENT_FOLDER, PACKAGES

SCRIPT = Path(__file__).parent / "scripts" / "check_hub_models.py"


@dataclass(frozen=True)
class Case:
    """The hub names of the models to merge, and the transformers class that loads the result."""

    model_class: str
    inputs: Sequence[str]
    base: str | None = None


BERT, BERT_NER = "google-bert/bert-base-cased", "dslim/bert-base-NER"
CASES = {
    "bert": Case("AutoModel", (BERT, BERT_NER)),
    "ner": Case("AutoModelForTokenClassification", (BERT_NER,), base=BERT),
    "search": Case("AutoModel", ("sentence-transformers/all-MiniLM-L6-v2", "cross-encoder/ms-marco-MiniLM-L6-v2")),
    "gpt2": Case("AutoModelForCausalLM", ("openai-community/gpt2", "distilbert/distilgpt2")),
}
NOTES = {
    "wrong_elements": "elements that are not the mean of the models that have them",
    "wrong_keys": "weights that are missing or have the wrong shape",
}


def run_script(python: Path, *arguments: str) -> dict[str, str | int]:
    """Run the script in the transformers environment and return its JSON output."""
    command = [str(python), str(SCRIPT), *arguments]
    output: dict[str, str | int] = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return output


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=[*CASES])
    report = Report(__file__, parser=parser)
    python = ensure_environment(ENVIRONMENT_FOLDER, packages=PACKAGES) / "python"
    for name in report.arguments.cases:
        case = CASES[name]
        folders = run_script(python, "download", *case.inputs, *([case.base] if case.base else []))
        inputs = [str(folders[model]) for model in case.inputs]
        with tempfile.TemporaryDirectory() as temp_dir:
            out = str(Path(temp_dir) / "merged")
            base = ["--base", str(folders[case.base])] if case.base else []
            command = [sys.executable, "-m", "spikemesh", "merge", *inputs, *base, "-o", out]
            subprocess.run(command, check=True, stdout=sys.stderr)
            output = run_script(python, "check", case.model_class, out, *inputs)
        report.record(
            f"{name}.compared", output["compared"], "elements", note=f"{case.model_class} of {', '.join(folders)}"
        )
        for key, note in NOTES.items():
            report.at_most(f"{name}.{key}", int(output[key]), "wrong", target=0, note=note)
    return report.finish()
