"""A copy of the merged weights follows them by reading only the tiles that have changed."""

from __future__ import annotations

import numpy as np
import pytest

from spikemesh.diloco.outer import OuterConfig, OuterOptimizer
from spikemesh.public.screening.vectors import Moved
from spikemesh.swarm.codec import DENSE, WEIGHT_ONE, QuantizedDelta, encode_delta, open_delta
from spikemesh.swarm.crdt import Accumulator
from spikemesh.swarm.ledger.chunks import WeightsView
from spikemesh.utils.coordinates import CHUNK_COORDINATES, ChangeFinder, Vector, vector

NUM_TILES = 4
SIZE = NUM_TILES * CHUNK_COORDINATES - 5
EXPONENT = -26
THETA0 = np.linspace(-1, 1, SIZE, dtype=np.float32)


@pytest.fixture(autouse=True)
def use_small_tiles(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vector, "TILE_COORDINATES", CHUNK_COORDINATES)


def change_tile(accumulator: Accumulator, tile: int) -> Accumulator:
    indices = np.array([tile * CHUNK_COORDINATES + 7])
    delta = QuantizedDelta.from_values(np.array([0.5], np.float32), indices, SIZE, DENSE, EXPONENT)
    return accumulator.accumulate([(open_delta(encode_delta(delta), num_coordinates=SIZE), WEIGHT_ONE)])


def test_a_copy_reads_only_what_has_changed_and_ends_up_equal() -> None:
    finder = ChangeFinder()
    copy = np.zeros(SIZE, np.float32)

    def load(theta: Vector) -> list[int]:
        spans = finder.find_changed_tiles(theta)
        for span in spans:
            copy[span] = theta[span]
        finder.remember(theta)
        assert np.array_equal(copy, theta[:])
        return [span.start // CHUNK_COORDINATES for span in spans]

    first = Accumulator.zero(SIZE)
    second = change_tile(first, 3)
    theta = WeightsView(second, THETA0, EXPONENT)
    moved = Moved(theta, slice(CHUNK_COORDINATES - 1, CHUNK_COORDINATES + 1), np.ones(2, np.float32))
    assert load(WeightsView(first, THETA0, EXPONENT)) == [0, 1, 2, 3]
    assert load(theta) == [3]
    assert load(theta) == []
    assert load(moved) == load(theta) == [0, 1]

    finder.find_changed_tiles(moved)
    assert load(theta) == [0, 1, 2, 3], "that copying was interrupted"
    assert load(THETA0) == load(THETA0) == [0, 1, 2, 3], "an array may have been changed in place"


def test_a_rebase_touches_only_the_changed_tiles() -> None:
    class Weights(np.ndarray):
        def __setitem__(self, span: slice, values: np.ndarray) -> None:
            written.append(span.start // CHUNK_COORDINATES)
            super().__setitem__(span, values)

    written = list[int]()
    accumulator = Accumulator.zero(SIZE)
    outer = OuterOptimizer((THETA0 + 1).view(Weights), OuterConfig(), merged=WeightsView(accumulator, THETA0, EXPONENT))
    theta = WeightsView(change_tile(accumulator, 2), THETA0, EXPONENT)
    outer.rebase(theta)
    assert written == [2]
    assert np.array_equal(outer.merged, theta[:])
    np.testing.assert_allclose(outer.live, theta[:] + 1, atol=1e-6)
