"""The shipped model: its limits, its model card, and the places that accept its name."""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import spikemesh
from spikemesh.lm.presets import load_preset
from spikemesh.models.loading import read_model
from spikemesh.models.spiking.inference import Runtime
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.models.spiking.model.runtime_file import find_runtime_file
from spikemesh.models.spiking.pretrained import SHIPPED_FILE, SHIPPED_NAME, SHIPPED_PROMPT, find_model
from tests.ui.cli.conftest import Run

CARD = Path(__file__).parents[3] / "docs" / "reference" / "storybook.md"
SAMPLES = CARD.with_name("storybook-samples.toml")
SAMPLE_BYTES = 1000
STORY = (
    "The little girl opened the door and looked out into the garden. It was a beautiful morning, and the birds were "
    'singing in the old apple tree. "Come here, my dear," said her mother, "and tell me what you can see."'
)


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_the_file_is_small_and_runs_in_place() -> None:
    weights = read_model(Path(SHIPPED_NAME))
    assert weights.config.replace(merges="") == load_preset(SHIPPED_NAME).model
    assert len(weights.config.tokenizer) == weights.config.vocab_size
    assert SHIPPED_FILE.stat().st_size < 8e6
    assert find_runtime_file(weights) is not None
    assert Runtime(weights).new_session().statistics.num_memory_bytes <= 512_000


def test_the_card_describes_this_file() -> None:
    card = CARD.read_text()
    assert hashlib.sha256(SHIPPED_FILE.read_bytes()).hexdigest() in card
    sample = spikemesh.generate(SHIPPED_NAME, num_bytes=SAMPLE_BYTES)
    assert " ".join(sample.split()) in " ".join(card.replace("\n>", "\n").split())


def test_the_rated_samples_are_the_first_twenty() -> None:
    samples = tomllib.loads(SAMPLES.read_text())["sample"]
    assert [sample["seed"] for sample in samples] == list(range(20))
    for sample in samples:
        continuation = spikemesh.generate(SHIPPED_NAME, num_bytes=SAMPLE_BYTES, seed=sample["seed"])
        assert sample["text"] == SHIPPED_PROMPT + continuation
    num_grammatical = sum(sample["is_mostly_grammatical"] for sample in samples)
    num_consistent = sum(sample["keeps_its_characters"] for sample in samples)
    assert f"{num_grammatical} are mostly grammatical, and {num_consistent} keep their characters" in CARD.read_text()


@pytest.mark.long
def test_generate_needs_neither_arguments_nor_torch() -> None:
    script = "import sys; sys.modules.update(torch=None, tokenizers=None); from spikemesh.__main__ import main; main()"
    result = subprocess.run([sys.executable, "-c", script, "generate"], capture_output=True, text=True, check=True)
    assert result.stdout == "Once upon a time" + spikemesh.generate(SHIPPED_NAME) + "\n"


def test_commands_accept_the_name(run: Run) -> None:
    Path("story.txt").write_text(STORY)
    assert run("generate", SHIPPED_NAME, "--watch")[0] == 0
    assert run("init", "continued", "--from", SHIPPED_NAME)[0] == 0
    shipped, continued = (
        json.loads(run("eval", source, "--data", "story.txt", "--json")[1])["bits_per_byte"]
        for source in (SHIPPED_NAME, "continued")
    )
    assert shipped < 2 and continued == pytest.approx(shipped, abs=0.03)
    assert SpikingLM.from_pretrained(SHIPPED_NAME).config == read_model(Path(SHIPPED_NAME)).config


def test_checkpoint_commands_accept_the_name(run: Run) -> None:
    assert "Weight format: int8" in run("inspect", SHIPPED_NAME)[1]
    assert run("export", SHIPPED_NAME, "-o", "tuned.safetensors")[0] == 0
    inputs = (SHIPPED_NAME, "tuned.safetensors", "--base", SHIPPED_NAME)
    assert run("merge", *inputs, "--take", f"embedding.*={SHIPPED_NAME}", "-o", "merged.safetensors")[0] == 0
    assert run("verify", "merged.safetensors", *inputs)[0] == 0


def test_a_folder_of_the_same_name_comes_first() -> None:
    assert find_model(Path(SHIPPED_NAME)) == SHIPPED_FILE
    Path(SHIPPED_NAME).mkdir()
    assert find_model(Path(SHIPPED_NAME)) == Path(SHIPPED_NAME)
