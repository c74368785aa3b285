"""What one author alone does to a row of a table is in the merge as it was learned; all else is averaged."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch

from spikemesh.codec import WEIGHT_ONE, decode_delta, read_tensor_file, write_tensors
from spikemesh.models import SpikingLM
from spikemesh.models.burst import BurstConfig
from spikemesh.outer import OuterOptimizer
from spikemesh.outer.exclusive_rows import OWN_AFTER
from spikemesh.train import TrainConfig

CONFIG = BurstConfig(width=16, hidden=16, ngram_rows=8, ngram_width=16)
RECIPE = TrainConfig(momentum=0.0, sent_density=1.0, weight_power=1.0, whole_rows=True)
TABLE, STEP = "ngrams.3", 0.1
SHARED, RARE = 2, 5
"""Rows."""


class Swarm:
    """Everybody moves the shared row by a step in each round."""

    def __init__(self, num_authors: int = 4, recipe: TrainConfig = RECIPE) -> None:
        self.authors = [OuterOptimizer(SpikingLM(CONFIG), recipe) for _ in range(num_authors)]

    def round(self, *, num_rare: int = 1, staleness: float = 0.0, is_alone: bool = False) -> object:
        """So many authors move the rare row too. About how many steps the merge moved the shared one, and that."""
        theta, table = self.authors[0].base.astype(np.float64), self.authors[0].model.get_parameter(TABLE).detach()
        before = table.clone()
        for number, author in enumerate(self.authors):
            with torch.no_grad():
                author.model.get_parameter(TABLE)[[SHARED, RARE] if number < num_rare else [SHARED]] += STEP
            update = author.compute_update(len(self.authors), staleness, is_alone, middle=0.5)
            delta = decode_delta(update.delta, num_coordinates=len(theta))
            theta[delta.indices] += update.weight / WEIGHT_ONE * delta.values(-26)
        for author in self.authors:
            author.rebase(theta.astype(np.float32))
        return pytest.approx(((table - before).mean(1)[[SHARED, RARE]] / STEP).tolist(), rel=0.1)

    def acquainted(self) -> Swarm:
        for _ in range(OWN_AFTER):
            self.round()
        return self


@pytest.mark.parametrize("density", [1.0, 0.25])
def test_a_row_comes_through_whole_until_another_moves_it(density: float) -> None:
    swarm = Swarm(recipe=replace(RECIPE, sent_density=density))
    assert [swarm.round() for _ in range(OWN_AFTER + 3)] == [[1, 0.25]] * OWN_AFTER + [[1, 1]] * 3
    assert swarm.round(num_rare=2) == [1, 1.25]
    assert swarm.round(num_rare=2) == [1, 0.5]


def test_it_is_diluted_without_the_setting() -> None:
    assert Swarm(recipe=replace(RECIPE, whole_rows=False)).acquainted().round() == [1, 0.25]


def test_a_row_that_nobody_has_moved_is_nobodys() -> None:
    swarm = Swarm()
    for _ in range(OWN_AFTER + 1):
        swarm.round(num_rare=0)
    assert swarm.round(num_rare=4) == [1, 1]


def test_who_hears_nobody_owns_nothing() -> None:
    swarm = Swarm()
    for _ in range(OWN_AFTER + 1):
        swarm.round(is_alone=True)
    assert swarm.round() == [1, 0.25]


def test_late_work_is_discounted_and_a_crowd_enlarges_four_times_at_most() -> None:
    assert Swarm().acquainted().round(staleness=1.0) == [0.5, 0.5]
    assert Swarm(16).acquainted().round() == [1, 0.25]


def test_an_own_row_has_no_trend() -> None:
    assert Swarm(recipe=replace(RECIPE, trend_gain=6.0)).acquainted().round() == [1.4, 1]


def test_rows_stay_ones_own_over_a_restart() -> None:
    swarm, again = Swarm().acquainted(), Swarm()
    for author, other in zip(swarm.authors, again.authors, strict=True):
        other.load_state(read_tensor_file(write_tensors(author.state())))
    assert again.round() == [1, 1]
