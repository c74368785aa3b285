from __future__ import annotations

import numpy as np
import pytest

from spikemesh.public.screening.copies import count_copies
from tests.public.screening.toy import GAINS, Floats, ToyRun

SIZE = 50_000


def draw_updates(signals: list[float], seed: int) -> list[Floats]:
    """Return updates that share a gradient, each with noise of its own."""
    rng = np.random.default_rng(seed)
    gradient = rng.standard_normal(SIZE, np.float32)
    return [signal * gradient + rng.standard_normal(SIZE, np.float32) for signal in signals]


@pytest.mark.parametrize("signal", [0.0, 0.05, 0.2, 0.5, 1.0, 3.0])
@pytest.mark.parametrize(("num_fast", "num_slow"), [(0, 3), (0, 16), (3, 12), (2, 2), (12, 3)])
def test_honest_guests_count_once_at_any_speed(signal: float, num_fast: int, num_slow: int) -> None:
    updates = draw_updates([signal] * num_fast + [signal / 10**0.5] * num_slow, seed=num_fast)

    assert count_copies(updates, secret_seed=1) == pytest.approx([1] * len(updates), abs=0.2)


@pytest.mark.parametrize("num_copies", [2, 3, 4])
@pytest.mark.parametrize("signal", [0.0, 0.3, 1.0])
def test_copies_are_counted_whatever_their_scale(num_copies: int, signal: float) -> None:
    original, *honest = draw_updates([signal] * 13, seed=num_copies)
    copies = [np.float32(10**index) * original for index in range(num_copies)]

    counts = count_copies([*copies, *honest], secret_seed=2)

    assert counts == pytest.approx([num_copies] * num_copies + [1] * len(honest))


def test_keys_with_the_same_noise_move_the_model_like_one_key() -> None:
    def measure_drift(num_keys: int) -> float:
        run = ToyRun(size=1 << 15)
        run.establish(range(12))
        poison = run.train()
        honest = run.submit_all(range(num_keys, 12))
        step = run.find_step([*(run.submit(guest, poison) for guest in range(num_keys)), *honest])
        return float(step[GAINS] @ poison[GAINS])

    assert 0 < measure_drift(4) < 1.2 * measure_drift(1)
