"""Train the rehearsal's model in one process, from the same initial weights and on as many tokens."""

from __future__ import annotations

import math
from pathlib import Path

from benchmarks.model.quality_parts.corpora import Stories
from benchmarks.model.quality_parts.lab import prepare_process
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.train import TBPTTRunner, TrainConfig, make_optimizer, stream_batches
from spikemesh.models.evaluation import evaluate
from spikemesh.models.loading import read_model_config
from spikemesh.models.spiking.model import SpikingLM
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_initial_tensors
from spikemesh.utils.coordinates import INITIAL_WEIGHTS_KEY


def train_centralized(run: Path, stories: Path, num_tokens: int, batch_factor: int) -> float:
    """Return the test loss in bits per byte, after training with `batch_factor` times a worker's batch."""
    prepare_process()
    genesis = RunFolder(run).read_genesis()
    config = TrainConfig.from_run(genesis.train)
    config = config.replace(batch_size=batch_factor * config.batch_size)
    tensors = read_initial_tensors(run, genesis, [INITIAL_WEIGHTS_KEY])
    model = SpikingLM.from_flat(read_model_config(genesis), tensors[INITIAL_WEIGHTS_KEY])
    text = ConcatenatedText(Stories(stories).read("train"))
    runner = TBPTTRunner(stream_batches(text, model.config.tokenizer, config, seed=0), config)
    optimizer = make_optimizer(model, config)
    num_steps = math.ceil(num_tokens / (config.batch_size * config.seq_len))
    for step, lr in enumerate(config.iter_lrs(num_steps)):
        runner.train_step(model, optimizer, step, lr)
    path = run.with_name(f"centralized{batch_factor}.safetensors")
    model.save_pretrained(path)
    return evaluate(path, stories / "test.jsonl.gz").bits_per_byte
