"""A real model keeps its loss when two histories of its aggregator meet."""

from __future__ import annotations

import asyncio
import copy
import math
import subprocess
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from spikemesh.diloco.outer import ParameterVector
from spikemesh.lm.data import TokenizedText, sample_batch
from spikemesh.lm.family import load_module
from spikemesh.lm.presets import load_preset
from spikemesh.lm.public import build_screening_model
from spikemesh.lm.train import Trainer, evaluate_loss
from spikemesh.models.spiking.model import initialize
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import TensorSpec
from testbed.simulator.cluster import Cluster, make_virtual_volunteer, run_in_cluster
from testbed.simulator.guests import PUBLIC_GENESIS
from tests.lm.train.reference import on_device

TINY = load_preset("tiny")
SOURCE = np.frombuffer(Path(subprocess.__file__).read_bytes(), np.uint8)
TEXT = SOURCE[:-8192]
HELD_OUT = SOURCE[-8192:].reshape(-1, 64).astype(np.int64)  # The tokens of `tiny` are bytes.

ROUND_S = 8.0
MAX_DAMAGE = 0.02
"""In bits per byte."""


@pytest.mark.long
def test_the_loss_after_a_fork_is_that_of_the_history_that_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokenized = TokenizedText(TEXT, TINY.model.tokenizer)
    rng = np.random.default_rng(0)

    def sample(num_sequences: int, num_tokens: int) -> np.ndarray:
        step = int(rng.integers(1 << 30))
        return sample_batch(tokenized, seed=1, step=step, batch_size=num_sequences, seq_len=num_tokens - 1)

    theta0 = ParameterVector(initialize(TINY.model, sample(8, 64), seed=0))[:]
    monkeypatch.setattr("testbed.simulator.cluster.THETA0", theta0)
    tensors = (TensorSpec("w", theta0.shape, theta0.size, False),)
    genesis = replace(PUBLIC_GENESIS, tensors=tensors, round_s=ROUND_S)
    screening = build_screening_model(TINY, sample)

    def measure(node: Node) -> float:
        module = load_module(TINY.family, node.ledger.materialize(node.ledger.replica.accumulator))
        return evaluate_loss(on_device(module), HELD_OUT) / math.log(2)

    async def train(cluster: Cluster, aggregator: Node, number: int, num_rounds: int) -> None:
        """Let a guest join, train and leave."""
        guest = await cluster.start(number, aggregator, invite=None)
        trainer = Trainer(*TINY, theta0, TEXT, seed=number)
        folder = tmp_path / str(number)
        folder.mkdir()
        await make_virtual_volunteer(guest, trainer, folder, num_rounds, step_s=ROUND_S / 8).run()
        await asyncio.sleep(2 * ROUND_S)
        await cluster.wait_until_equal(aggregator, guest)
        await cluster.stop(number)

    async def scenario(cluster: Cluster) -> None:
        aggregator = await cluster.start(0, screening=screening)
        backup = copy.deepcopy(cluster.disks["node-0"])
        initial_loss = measure(aggregator)
        await train(cluster, aggregator, 10, num_rounds=12)
        longer_loss = measure(aggregator)

        await cluster.stop(0)
        cluster.disks["node-0"] = backup
        aggregator = await cluster.start(0, screening=screening)
        await train(cluster, aggregator, 11, num_rounds=9)
        shorter_loss = measure(aggregator)

        volunteer = await cluster.start(10, aggregator, invite=None)
        await cluster.wait_until_equal(aggregator, volunteer)
        assert max(longer_loss, shorter_loss) < initial_loss - 1
        assert measure(aggregator) == pytest.approx(longer_loss, abs=MAX_DAMAGE)

    run_in_cluster(None, scenario, genesis=genesis)
