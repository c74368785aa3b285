"""Tests of ASCII mode, in which rare bytes have 1/8 of the usual synapses."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
import pytest

from spikemesh.errors import InvalidData
from spikemesh.models import initialize, model_from_flat_tensors, to_flat_tensors
from spikemesh.models.burst import PRINTABLE_BYTES, BurstConfig

ASCII = BurstConfig(d_model=48, d_ff=64, density=0.25, ascii=True, ngram_rows=64, ngram_dim=16)


def to_tokens(text: str) -> npt.NDArray[np.int64]:
    return np.frombuffer(text.encode(), np.uint8).astype(np.int64)


def test_only_rare_bytes_have_fewer_synapses(tokens: npt.NDArray[np.int64]) -> None:
    model = initialize(ASCII, tokens, seed=1)
    rare = np.isin(np.arange(256), PRINTABLE_BYTES, invert=True)
    for layer in (model.embedding, model.head):
        counts = layer.mask.sum(1).numpy()  # type: ignore[union-attr]
        (usual,) = {*counts[~rare].tolist()}
        assert {*counts[rare].tolist()} == {usual // 8}
        weights = layer.weight.detach().numpy()  # type: ignore[union-attr]
        assert np.array_equal(np.count_nonzero(weights, axis=1), counts)


def test_masks_of_common_bytes_are_unchanged(tokens: npt.NDArray[np.int64]) -> None:
    usual = ASCII.replace(ascii=False)
    models = [initialize(config, tokens, seed=1) for config in (ASCII, usual)]
    masks = [model.head.mask.numpy()[[*PRINTABLE_BYTES]] for model in models]  # type: ignore[union-attr]
    assert np.array_equal(*masks)


@pytest.mark.parametrize(
    ("text", "is_ascii"),
    [
        ("As it was said — “in so many words” — by one.\n" * 3 + "And so it went on from day to day.\n" * 60, True),
        ("Все счастливые семьи похожи друг на друга.\n", False),
        ("幸福な家庭はすべて互いに似かよったものである。\n", False),
        ("Über Ärger lässt sich schön täglich hören.\n", False),
    ],
)
def test_adapt_to_data_keeps_ascii_only_for_ascii_text(text: str, is_ascii: bool) -> None:
    assert ASCII.adapt_to_data(to_tokens(text)).ascii == is_ascii


def test_mask_fan_in_is_validated_per_row(tokens: npt.NDArray[np.int64]) -> None:
    """Moving a synapse to another row preserves the total count, but must still be rejected."""
    start = to_flat_tensors(initialize(ASCII, tokens, seed=1))
    name = "mask.head.weight"
    mask = np.unpackbits(start[name]).reshape(256, -1)
    source_row, target_row = ord("a"), 0
    mask[source_row, np.flatnonzero(mask[source_row])[0]] = 0
    mask[target_row, np.flatnonzero(mask[target_row] == 0)[0]] = 1
    with pytest.raises(InvalidData, match="expected 3 synapses for neuron 0"):
        model_from_flat_tensors(ASCII, {**start, name: np.packbits(mask)})
