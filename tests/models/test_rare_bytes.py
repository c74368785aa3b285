"""Bytes that a text is not written with have an eighth of the synapses of others."""

from __future__ import annotations

import json

import numpy as np
import numpy.typing as npt
import pytest

from spikemesh.errors import InvalidData
from spikemesh.models import initialise, model_from_tensors, to_tensors
from spikemesh.models.burst import PRINTED, BurstConfig
from spikemesh.models.metadata import MODEL_KEY, model_metadata

ASCII = BurstConfig(width=48, hidden=64, density=0.25, ascii=True, ngram_rows=64, ngram_width=16)


def bytes_of(text: str) -> npt.NDArray[np.int64]:
    return np.frombuffer(text.encode(), np.uint8).astype(np.int64)


def test_only_they_have_fewer(tokens: npt.NDArray[np.int64]) -> None:
    model = initialise(ASCII, tokens, seed=1)
    rare = np.isin(np.arange(256), PRINTED, invert=True)
    for layer in (model.embedding, model.head):
        counts = layer.mask.sum(1).numpy()  # type: ignore[union-attr]
        (usual,) = {*counts[~rare].tolist()}
        assert {*counts[rare].tolist()} == {usual // 8}
        weights = layer.weight.detach().numpy()  # type: ignore[union-attr]
        assert np.array_equal(np.count_nonzero(weights, axis=1), counts)


def test_what_else_is_drawn_stays_the_same(tokens: npt.NDArray[np.int64]) -> None:
    """A byte that is not rare has the synapses that it has in a model without rare bytes."""
    usual = BurstConfig(**{**ASCII.to_dict(), "ascii": False})  # type: ignore[arg-type]
    models = [initialise(config, tokens, seed=1) for config in (ASCII, usual)]
    masks = [model.head.mask.numpy()[[*PRINTED]] for model in models]  # type: ignore[union-attr]
    assert np.array_equal(*masks)


@pytest.mark.parametrize(
    ("text", "suits"),
    [
        ("As it was said — “in so many words” — by one.\n" * 3 + "And so it went on from day to day.\n" * 60, True),
        ("Все счастливые семьи похожи друг на друга.\n", False),
        ("幸福な家庭はすべて互いに似かよったものである。\n", False),
        ("Über Ärger lässt sich schön täglich hören.\n", False),
    ],
)
def test_a_run_has_them_if_its_text_has(text: str, suits: bool) -> None:
    assert ASCII.suited_to(bytes_of(text)).ascii == suits


def test_a_model_without_them_is_described_as_before() -> None:
    plain = BurstConfig(width=48, hidden=64)
    described = json.loads(model_metadata(plain)[MODEL_KEY])
    assert "ascii" not in described and "ascii" in json.loads(model_metadata(ASCII)[MODEL_KEY])
    assert BurstConfig.from_dict({name: one for name, one in described.items() if name != "family"}) == plain


def test_its_start_is_checked_row_by_row(tokens: npt.NDArray[np.int64]) -> None:
    """A synapse that moved to another byte's row keeps the number of all and is refused."""
    start = to_tensors(initialise(ASCII, tokens, seed=1))
    name = "mask.head.weight"
    mask = np.unpackbits(start[name]).reshape(256, -1)
    giver, taker = ord("a"), 0
    mask[giver, np.flatnonzero(mask[giver])[0]] = 0
    mask[taker, np.flatnonzero(mask[taker] == 0)[0]] = 1
    with pytest.raises(InvalidData, match="expected 3 synapses of neuron 0"):
        model_from_tensors(ASCII, {**start, name: np.packbits(mask)})
