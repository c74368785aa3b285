"""Train the rehearsal's model in one process, from the same initial weights and on as many tokens."""

from __future__ import annotations

from pathlib import Path

from benchmarks.common.corpora import Stories
from benchmarks.model.ladder_parts.lab import prepare_process
from benchmarks.model.support.short_training import train
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.family import load_module
from spikemesh.lm.registry import read_family
from spikemesh.lm.train import TrainConfig
from spikemesh.models.evaluation import evaluate
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY


def train_centralized(run: Path, stories: Path, num_tokens: int, batch_factor: int) -> float:
    """Return the test loss in bits per byte, after training with `batch_factor` times a worker's batch."""
    prepare_process()
    genesis = RunFolder(run).read_genesis()
    config = TrainConfig.from_run(genesis.train)
    # With rounds of one step, the budget is not rounded up any further.
    config = config.replace(batch_size=batch_factor * config.batch_size, budget_tokens=num_tokens, inner_steps=1)
    tensors = read_initial_tensors(run, genesis, [INITIAL_WEIGHTS_KEY])
    model = load_module(read_family(genesis), tensors[INITIAL_WEIGHTS_KEY])
    assert isinstance(model, SpikingLM)
    text = ConcatenatedText(Stories(stories).read("train"))
    train(model, text, config, seed=0)
    path = run.with_name(f"centralized{batch_factor}.safetensors")
    model.save_pretrained(path)
    return evaluate(path, stories / "test.jsonl.gz").bits_per_byte
