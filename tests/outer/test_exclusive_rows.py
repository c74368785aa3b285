"""Check that an embedding row updated by one worker is merged at full size, while other rows are averaged."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from spikemesh.codec import decode_delta, read_tensor_file, write_tensors
from spikemesh.crdt import WEIGHT_ONE
from spikemesh.models import SpikingLM
from spikemesh.models.burst import BurstConfig
from spikemesh.outer import OuterConfig, OuterOptimizer
from spikemesh.outer.exclusive_rows import MIN_STREAK

CONFIG = BurstConfig(d_model=16, d_ff=16, ngram_rows=8, ngram_dim=16)
OUTER_CONFIG = OuterConfig(outer_momentum=0.0, topk_fraction=1.0, weight_exponent=1.0, exclusive_rows=True)
TABLE, STEP = "ngrams.3", 0.1
SHARED, RARE = 2, 5
"""The indices of a row that all workers update, and of one that only some do."""


class Swarm:
    """Workers that each add `STEP` to the shared row in every round."""

    def __init__(self, num_authors: int = 4, config: OuterConfig = OUTER_CONFIG) -> None:
        self.optimizers = [
            OuterOptimizer(SpikingLM(CONFIG), config, embedding_tables={table.name for table in CONFIG.graph.ngrams})
            for _ in range(num_authors)
        ]

    def run_round(self, *, num_rare: int = 1, staleness: float = 0.0, is_alone: bool = False) -> object:
        """Run a round in which `num_rare` workers also update the rare row.

        Return the approximate merged change of the shared row and the rare row, in units of `STEP`.
        """
        merged, table = (
            self.optimizers[0].base.astype(np.float64),
            self.optimizers[0].model.get_parameter(TABLE).detach(),
        )
        before = table.clone()
        for number, optimizer in enumerate(self.optimizers):
            with torch.no_grad():
                optimizer.model.get_parameter(TABLE)[[SHARED, RARE] if number < num_rare else [SHARED]] += STEP
            update = optimizer.compute_update(len(self.optimizers), staleness, is_alone, round_midpoint=0.5)
            delta = decode_delta(update.delta, num_coordinates=len(merged))
            merged[delta.indices] += update.weight / WEIGHT_ONE * delta.dequantize(-26)
        for optimizer in self.optimizers:
            optimizer.rebase(merged.astype(np.float32))
        return pytest.approx(((table - before).mean(1)[[SHARED, RARE]] / STEP).tolist(), rel=0.1)

    def warm_up(self) -> Swarm:
        for _ in range(MIN_STREAK):
            self.run_round()
        return self


@pytest.mark.parametrize("density", [1.0, 0.25])
def test_row_is_boosted_until_another_worker_updates_it(density: float) -> None:
    swarm = Swarm(config=OUTER_CONFIG.replace(topk_fraction=density))
    assert [swarm.run_round() for _ in range(MIN_STREAK + 3)] == [[1, 0.25]] * MIN_STREAK + [[1, 1]] * 3
    assert swarm.run_round(num_rare=2) == [1, 1.25]
    assert swarm.run_round(num_rare=2) == [1, 0.5]


def test_row_is_diluted_when_disabled() -> None:
    assert Swarm(config=OUTER_CONFIG.replace(exclusive_rows=False)).warm_up().run_round() == [1, 0.25]


def test_untouched_row_is_not_exclusive() -> None:
    swarm = Swarm()
    for _ in range(MIN_STREAK + 1):
        swarm.run_round(num_rare=0)
    assert swarm.run_round(num_rare=4) == [1, 1]


def test_isolated_worker_has_no_exclusive_rows() -> None:
    swarm = Swarm()
    for _ in range(MIN_STREAK + 1):
        swarm.run_round(is_alone=True)
    assert swarm.run_round() == [1, 0.25]


def test_boost_keeps_staleness_discount_and_is_capped() -> None:
    assert Swarm().warm_up().run_round(staleness=1.0) == [0.5, 0.5]
    assert Swarm(16).warm_up().run_round() == [1, 0.25]


def test_exclusive_row_has_no_ema() -> None:
    assert Swarm(config=OUTER_CONFIG.replace(update_ema_gain=6.0)).warm_up().run_round() == [1.4, 1]


def test_exclusive_rows_survive_restart() -> None:
    swarm, resumed = Swarm().warm_up(), Swarm()
    for optimizer, other in zip(swarm.optimizers, resumed.optimizers, strict=True):
        other.load_state(read_tensor_file(write_tensors(optimizer.state())))
    assert resumed.run_round() == [1, 1]
