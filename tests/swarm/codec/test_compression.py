"""Tests for turning selected values into a delta."""

from __future__ import annotations

import numpy as np
import pytest

from spikemesh.swarm.codec import DENSE, TOP_K, Codebook, compress


@pytest.mark.parametrize("codebook", [TOP_K, DENSE])
def test_compress_sends_the_selected_values(codebook: Codebook) -> None:
    values = np.random.default_rng(0).uniform(0.05, 0.1, 1000).astype(np.float32)
    delta = compress(values, np.arange(250), codebook, -26)
    assert delta.indices.tolist() == [*range(250)]
    np.testing.assert_allclose(delta.dequantize(-26), values[:250], rtol=0.2)
