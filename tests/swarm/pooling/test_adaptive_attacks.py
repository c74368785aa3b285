"""Attacks by established keys, whose updates all have the best scores."""

from __future__ import annotations

import numpy as np
import pytest

from spikemesh.swarm.pooling.screening import MAX_LOSS_RISE, LossRise
from tests.swarm.pooling.toy import ToyRun, count_used, count_used_beside_poison


def get_loss(run: ToyRun) -> float:
    return float(np.square(run.theta, dtype=np.float64).mean())


def measure_gain(num_honest: int, num_attackers: int, scale: float) -> tuple[float, int]:
    """Return how far 20 batches lower the loss, and how many honest updates they use."""
    run = ToyRun()
    run.establish(range(num_honest + num_attackers))
    start = get_loss(run)
    num_used = 0
    for _ in range(20):
        batch = run.submit_all(range(num_honest))
        batch += [run.submit(num_honest + index, scale * run.train()) for index in range(num_attackers)]
        num_used += count_used(run.close(batch).rejections[:num_honest])
    return start - get_loss(run), num_used


@pytest.mark.long
@pytest.mark.parametrize(("num_honest", "num_attackers"), [(1, 1), (8, 8)])
def test_keys_with_tiny_updates_cannot_have_the_others_clipped(num_honest: int, num_attackers: int) -> None:
    gain, num_used = measure_gain(num_honest, num_attackers, scale=0.001)
    assert gain > 0.8 * measure_gain(num_honest, 0, scale=1)[0]
    assert num_used == 20 * num_honest


def test_keys_with_huge_updates_cannot_have_the_others_rejected() -> None:
    run = ToyRun()
    run.theta /= 100  # An honest step nearly reaches the minimum, so that a huge one overshoots it.
    run.sealer = run.make_sealer(compute_gradient=lambda theta: theta[:])
    for _ in range(6):
        steps = [-0.5 * run.theta * (1 + run.draw_noise()) for _ in range(2)]
        batch = [run.submit(0, steps[0]), run.submit(1, 30 * steps[1])]
        start = get_loss(run)
        rejection = run.close(batch).rejections[0]
        assert rejection is None and get_loss(run) <= start


def test_many_small_rises_of_the_loss_are_as_harmful_as_one_large_one() -> None:
    run = ToyRun()
    run.establish([0])
    run.sealer = run.make_sealer(compare_losses=lambda *_: (np.ones(4), np.full(4, 1 + 0.3 * MAX_LOSS_RISE)))
    assert sum(count_used(run.close([run.submit(0)]).rejections) for _ in range(20)) == 3


def test_rises_that_are_noise_rarely_withhold_a_pool() -> None:
    rng = np.random.default_rng(0)
    rise = LossRise()
    num_withheld = 0
    for _ in range(5000):
        updated = rise.add(np.ones(32), 1 + 0.02 * rng.standard_normal(32))
        num_withheld += updated is None
        rise = updated or rise
    assert num_withheld < 0.02 * 5000


def test_one_update_at_three_sealers_counts_once_on_average_even_if_their_pools_cross() -> None:
    run = ToyRun()
    run.establish([0])
    sealers = [run.sealer, run.make_sealer(), run.make_sealer()]
    num_used = 0
    for _ in range(30):
        update = run.submit(0)
        published = []
        for sealer in sealers:
            closed = run.close([update], sealer)
            num_used += count_used(closed.rejections)
            if closed.entries:
                published.append((sealer, run.pools[-1]))
        for signer, pool in published:
            for sealer in sealers:
                if sealer is not signer:
                    sealer.observe(pool, is_own=False)
    assert num_used <= 32


def test_new_keys_cannot_have_the_pools_of_a_few_established_keys_withheld() -> None:
    assert 0.85 * 20 * 2 <= count_used_beside_poison(ToyRun(), [0, 1], num_batches=21) < 21 * 2
