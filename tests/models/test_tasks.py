"""lm-eval's own class for transformers is the oracle for `eval --tasks`. All tasks are local."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

import spikemesh
from spikemesh.models.card import Description, render_card
from spikemesh.models.loading import SavedModel
from spikemesh.models.task_scores import TaskScore, add_to_card
from spikemesh.run.folder import RunFolder
from spikemesh.utils.progress import SILENT
from tests.models.transformers.conftest import shared_trials  # noqa: F401
from tests.run.moderated import add_update, create_tiny_run, make_noise
from tests.ui.cli.conftest import Run

SCORE = TaskScore(task="a", metric="acc", value=0.5, stderr=0.1, num_fewshot=0, num_examples=9, is_partial=False)


def test_card_has_the_latest_score_of_each_measurement() -> None:
    card = render_card(Description("A model."), None) + "\nThe user's own words.\n"
    others = [replace(SCORE, task="<b>|`](x)"), replace(SCORE, metric="f1"), replace(SCORE, num_fewshot=5)]
    others.append(replace(SCORE, value=0.125, num_examples=2, is_partial=True))
    updated = add_to_card(add_to_card(card, [SCORE, *others]), [replace(SCORE, value=0.75)])
    front_matter, body = updated.split("\n---\n")
    assert set(card.splitlines()) <= set(updated.splitlines())
    assert [line.split(" | ")[4] for line in body.splitlines() if line.startswith("| `")] == [
        *["0.5000"] * 3,
        "0.1250",
        "0.7500",
    ]
    (index,) = json.loads(front_matter.partition("model-index:")[2])
    assert [[metric["value"] for metric in result["metrics"]] for result in index["results"]] == [
        [0.5, 0.75],
        [0.5],
        [0.5],
    ]
    assert "<b>" not in front_matter

    rewritten = card.replace("---\n", "---\nmodel-index:\n- name: mine\n", 1)  # As the Hub's editor saves it.
    assert add_to_card(rewritten, [SCORE]).partition("\n---\n")[0] == rewritten.partition("\n---\n")[0]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_answers_are_those_of_the_librarys_own_class(kind: str, tmp_path: Path) -> None:
    from lm_eval.models.huggingface import HFLM

    from spikemesh.models.harness import HarnessModel
    from tests.models.transformers.tiny import edit_json, make_text, save_model

    module = save_model(tmp_path, kind)
    vocab_size = module.config.vocab_size
    # The library may choose the logits that stand for no text, and the halves of characters.
    suppressed = [token for token in range(vocab_size) if not 70 <= token < 90]
    edit_json(tmp_path / "generation_config.json", {"suppress_tokens": suppressed})
    saved = SavedModel(tmp_path)
    ours = HarnessModel(saved.load_on_cpu(), saved.seq_len, SILENT)
    theirs = HFLM(str(tmp_path), device="cpu", dtype="float32")

    def ask(method: str, *arguments: tuple[Any, ...]) -> Iterator[Any]:
        return (getattr(model, method)([SimpleNamespace(args=each) for each in arguments]) for model in (ours, theirs))

    pairs = [("the", " other"), ("", "the thin"), ("then ", "in"), (make_text(90), " the 12"), ("the", " the")]
    actual, expected = ask("loglikelihood", *pairs)
    assert actual == [(pytest.approx(total, rel=1e-5), is_greedy) for total, is_greedy in expected]
    actual, expected = ask("loglikelihood_rolling", (make_text(3),), (make_text(150),))
    assert actual == pytest.approx(expected, rel=1e-5)
    (text,), expected = ask("generate_until", ("the other", {"until": ["never"], "max_gen_toks": 9}))
    assert [text] == expected and len(text) == 9
    actual, expected = ask("generate_until", ("the other", {"until": [text[4:6]], "max_gen_toks": 9}))
    assert actual == expected != [text]


@pytest.mark.long
def test_scores_reach_the_cards_of_the_same_weights(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from lm_eval.tasks import TaskManager

    # Finding the library's own tasks takes seconds.
    monkeypatch.setattr("spikemesh.models.harness.TaskManager", partial(TaskManager, include_defaults=False))
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr("datasets.config.HF_HUB_OFFLINE", True)
    monkeypatch.chdir(tmp_path)
    rows = [{"text": text, "choices": ["yes", "no"], "label": 0} for text in ("to be", "or not to be " * 60)]
    Path("test.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    common = {"dataset_path": "json", "dataset_kwargs": {"data_files": {"test": "test.jsonl"}}, "test_split": "test"}
    tasks = {
        "loss": {"output_type": "loglikelihood_rolling", "doc_to_text": "", "doc_to_target": "text"},
        "quiz": {
            "output_type": "multiple_choice",
            "doc_to_text": "text",
            "doc_to_target": "label",
            "doc_to_choice": "choices",
        },
        "broken": {"dataset_kwargs": {"data_files": "missing.jsonl"}},
    }
    Path("tasks").mkdir()
    for name, task in tasks.items():
        Path("tasks", f"{name}.yaml").write_text(json.dumps({"task": name, **common, **task}))
    created = create_tiny_run(tmp_path / "run", Path(__file__))

    code, output, error = run("eval", "run", "--tasks", "loss", "--include-path", "tasks", "--json")
    assert code == 0, error
    values = {score["metric"]: score["value"] for score in json.loads(output)["scores"]}
    assert values["bits_per_byte"] == pytest.approx(spikemesh.evaluate(created, "test.jsonl").bits_per_byte, rel=1e-3)
    row = f"| `loss` | `bits_per_byte` | 0 | 2 | {values['bits_per_byte']:.4f} |"
    run("export", "run", "-o", "folder", "--format", "hf")
    run("export", "run", "-o", "float.safetensors")
    run("export", "run", "-o", "int8.safetensors", "--quantize", "int8")
    add_update(RunFolder(created.path), 1, make_noise(RunFolder(created.path), 1e-2, 0))
    run("export", "run", "-o", "later.safetensors")
    cards = ["folder/README.md", "float.card.md", "int8.card.md", "later.card.md"]
    assert ["| `loss` |" in Path(name).read_text() for name in cards] == [True, True, False, False]

    code, output, _ = run("eval", "folder", "--tasks", "quiz", "--include-path", "tasks", "--limit", "1")
    card = Path(cards[0]).read_text()
    assert code == 0 and "acc" in output and row in card and "| `quiz` | `acc` | 0 | only 1 |" in card
    for name, cause in {"missing": "no task", "broken": "missing.jsonl"}.items():
        code, _, error = run("eval", "folder", "--tasks", name, "--include-path", "tasks")
        assert code and cause in error
