"""A merge accounts for every setting. transformers is the oracle for what a setting does."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from spikemesh.checkpoint import merge, verify
from spikemesh.checkpoint.hf.settings import find_difference
from spikemesh.errors import CheckpointError
from tests.checkpoint.hf.test_tensor_meaning import floats, write_model


def write_chat_model(path: Path, value: float, template: str | None, stop: Any, *, is_old: bool = False) -> Path:
    write_model(path, {"w": floats(value)}, eos_token_id=stop, pad_token_id=0)
    (path / "tokenizer_config.json").write_text(json.dumps({"chat_template": template if is_old else None}))
    if not is_old:
        (path / "generation_config.json").write_text(json.dumps({"eos_token_id": stop, "pad_token_id": 0}))
        if template:
            (path / "chat_template.jinja").write_text(template + "\n")
    return path


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("weights", [(0.6, 0.4), (0.4, 0.6)])
def test_template_and_stop_tokens_survive(folder: Path, weights: tuple[float, float], is_old: bool) -> None:
    base = write_chat_model(folder / "base", 1, None, 2)
    chat = write_chat_model(folder / "chat", 2, "TEMPLATE", [7, 5], is_old=is_old)
    merge([base, chat], weights=weights, out=folder / "one")
    merge([chat, base], weights=weights[::-1], out=folder / "other")
    one, other = ({path.name: path.read_bytes() for path in (folder / name).iterdir()} for name in ("one", "other"))
    assert one == other and b"TEMPLATE" in one["tokenizer_config.json" if is_old else "chat_template.jinja"]
    assert json.loads(one["generation_config.json"]) == {"eos_token_id": [7, 5, 2], "pad_token_id": 0}
    assert not verify(folder / "one", [base, chat]).differences


def test_different_templates_need_a_choice(folder: Path) -> None:
    a = write_chat_model(folder / "a", 1, "A", 2)
    b = write_chat_model(folder / "b", 2, "B", 3)
    with pytest.raises(CheckpointError, match="chat templates"):
        merge([a, b], out=folder / "out")
    same = write_chat_model(folder / "same", 3, "A", 2, is_old=True)
    cases: list[dict[str, Any]] = [
        {"inputs": [a, b], "aux_from": a},
        {"inputs": [a], "base": b},
        {"inputs": [a, b], "method": "sum", "weights": [2, -1]},
        {"inputs": [a, same], "weights": [2, 1]},
    ]
    for number, options in enumerate(cases):
        merge(out=folder / str(number), **options)
        assert (folder / str(number) / "chat_template.jinja").read_text() == "A\n"


def test_stop_tokens_of_another_vocabulary_are_left_out(folder: Path) -> None:
    a = write_chat_model(folder / "a", 1, "A", 0)
    b = write_chat_model(folder / "b", 2, None, 1)
    (a / "vocab.txt").write_text("x\ny\n")
    (b / "vocab.txt").write_text("y\nx\n")
    merge([a, b], out=folder / "out")
    assert json.loads((folder / "out" / "generation_config.json").read_text())["eos_token_id"] == 0


@pytest.mark.long
@pytest.mark.parametrize("kind", ["llama", "gpt2", "qwen2", "gemma2", "granite", "gpt_neox", "mixtral"])
def test_no_accepted_change_of_a_setting_changes_the_logits(kind: str) -> None:
    from transformers import AutoConfig, AutoModelForCausalLM

    from tests.models.transformers.tiny import make_module

    module = make_module(kind).float().eval()
    config = json.loads(module.config.to_json_string(use_diff=False))
    tokens = torch.arange(3, 20)[None]
    shapes = {name: values.shape for name, values in module.state_dict().items()}
    num_compared = 0
    for key, value in config.items():
        if not isinstance(value, int | float):
            continue
        changed = config | {key: not value if isinstance(value, bool) else 2 * value or 0.5}
        # A merge corrects the first key, and the others only change the form of the output.
        if find_difference(config, changed) or key in ("tie_word_embeddings", "return_dict", "output_attentions"):
            continue
        try:
            other = AutoModelForCausalLM.from_config(AutoConfig.for_model(**changed), dtype=torch.float32).eval()
        except Exception:  # noqa: BLE001 (The library refuses this value.)
            continue
        if {name: values.shape for name, values in other.state_dict().items()} == shapes:
            other.load_state_dict(module.state_dict())
            torch.testing.assert_close(other(tokens).logits, module(tokens).logits, msg=key)
            num_compared += 1
    assert num_compared >= 5


@pytest.mark.long
@pytest.mark.parametrize("repo", ["distilbert/distilgpt2", "EleutherAI/pythia-14m"])
def test_config_that_a_later_version_has_saved_again_is_the_same(repo: str) -> None:
    from huggingface_hub import hf_hub_download
    from transformers import AutoConfig

    published = json.loads(Path(hf_hub_download(repo, "config.json")).read_text())
    assert find_difference(published, json.loads(AutoConfig.from_pretrained(repo).to_json_string())) is None
