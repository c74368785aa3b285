"""Carried state is as good as a longer window, no document is felt in the next, and batches depend on (seed, step)."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import Tensor

from spikemesh.models import ClassicConfig, ModelConfig, SpikingLM, initialise
from spikemesh.models.burst import BurstConfig
from spikemesh.train import (
    AdamW,
    Bytes,
    Trainer,
    Reader,
    TrainConfig,
    StepStatistics,
    batch,
    held_out_passages,
    loss_on,
    streaming_loss,
    train_step,
)
from spikemesh.train.data.corpus import INTERLEAVED, Windows, passage_batch
from spikemesh.train.data.documents import Documents
from spikemesh.train.step import read_documents

SMALL = {"width": 48, "hidden": 64, "density": 0.25}
CONFIGS = [ClassicConfig(**SMALL), BurstConfig(**SMALL, ngram_rows=64, ngram_width=16)]
PASSAGES = {"batch_size": 4, "num_tokens": 16, "num_windows": 5}


@pytest.fixture(params=[(config, sparse) for config in CONFIGS for sparse in (False, True)], ids=str)
def model(request: pytest.FixtureRequest, text: Bytes) -> SpikingLM:
    torch.set_num_threads(1)
    config: ModelConfig = request.param[0]
    model = initialise(config, batch(text, seed=1, step=0, batch_size=16, num_tokens=64)[:, :-1], seed=2)
    with torch.no_grad():
        for name, values in model.named_parameters():
            if name == "recall.gain":
                values.fill_(1.0)
    # Dense products of another size may round differently, and a spike is a discontinuity.
    return model.to_sparse() if request.param[1] else model.double()


def documents(text: Bytes, *sizes: int) -> Documents:
    """The text, cut."""
    return Documents([part.tobytes() for part in np.split(text, np.cumsum(sizes))])


def read_all(model: SpikingLM, passages: list[Windows]) -> Tensor:
    """The logits of all windows, one after the other."""
    state, parts = None, []
    with torch.no_grad():
        for windows in passages:
            tokens, begins = torch.from_numpy(windows.tokens[:, :-1]), torch.from_numpy(windows.begins)
            logits, state = read_documents(model, tokens, begins, state)
            parts.append(logits)
    return torch.cat(parts, 1)


def test_carried_state_is_one_long_window(model: SpikingLM, text: Bytes) -> None:
    parts, whole = (held_out_passages(text[:401], num_bytes=400, num_tokens=n, num_rows=2) for n in (40, 200))
    assert (len(parts), len(whole)) == (5, 1)
    torch.testing.assert_close(read_all(model, parts), read_all(model, whole), rtol=0, atol=1e-4)


def test_no_document_is_felt_in_the_next(model: SpikingLM, text: Bytes) -> None:
    """Also where one begins within a window, of one row only."""
    one, sizes = text[:603], (130, 300)
    other = np.concatenate([one[:130][::-1], one[130:]])
    passages = [
        held_out_passages(documents(part, *sizes), num_bytes=600, num_tokens=50, num_rows=2) for part in (one, other)
    ]
    before, after = (read_all(model, windows) for windows in passages)
    assert not torch.equal(before[0, 100:130], after[0, 100:130])
    assert torch.equal(before[0, 130:], after[0, 130:]) and torch.equal(before[1], after[1])


def test_windows_of_a_passage_follow_each_other() -> None:
    text = np.arange(4096).astype(np.uint8)
    steps = [passage_batch(text, seed=3, step=step, **PASSAGES) for step in range(6 * INTERLEAVED)]
    for step, windows in enumerate(steps[INTERLEAVED:], INTERLEAVED):
        before = steps[step - INTERLEAVED]
        goes_on = before.tokens[:, -1] == windows.tokens[:, 0]
        assert np.array_equal(goes_on, ~windows.begins[:, 0]) and not windows.begins[:, 1:].any()
        assert goes_on.sum() >= 3, "rows begin anew in turn"
        again = passage_batch(text, seed=3, step=step, **PASSAGES)
        assert np.array_equal(again.tokens, windows.tokens) and np.array_equal(again.begins, windows.begins)
    assert not np.array_equal(steps[0].tokens, passage_batch(text, seed=4, step=0, **PASSAGES).tokens)


def test_a_document_begins_where_it_does(text: Bytes) -> None:
    cut = documents(text[:200], 33, 1, 90)
    (windows,) = held_out_passages(cut, num_bytes=200, num_tokens=199, num_rows=1)
    assert np.flatnonzero(windows.begins).tolist() == [0, 33, 34, 124]
    (later,) = held_out_passages(cut[30:], num_bytes=170, num_tokens=169, num_rows=1)
    assert np.flatnonzero(later.begins).tolist() == [0, 3, 4, 94]


def test_a_short_text_has_shorter_passages(text: Bytes) -> None:
    for step in range(9):
        windows = passage_batch(text[:40], seed=0, step=step, **PASSAGES)
        assert windows.tokens.shape == (4, 17) and windows.begins[:, 0].sum() == 2


def test_without_passages_training_is_what_it_was(make_learner: Callable[..., Trainer], text: Bytes) -> None:
    learner, plain = make_learner(seed=5), make_learner()
    losses: list[StepStatistics] = []
    learner.train(3, 0.1, None, losses.append)
    recipe, optimiser = plain.recipe, AdamW(plain.model, plain.recipe)
    for step, seen in enumerate(losses):
        windows = batch(text, seed=5, step=step, batch_size=recipe.batch_size, num_tokens=recipe.num_tokens)
        assert (
            train_step(plain.model, optimiser, torch.from_numpy(windows), seen.learning_rate, recipe).loss == seen.loss
        )


def test_who_comes_back_reads_on_with_neurons_at_rest(
    make_learner: Callable[..., Trainer], text: Bytes, recipe: TrainConfig
) -> None:
    recipe = replace(recipe, passage_windows=8)

    def losses(*steps: int) -> list[float]:
        model = make_learner().model
        reader, optimiser = Reader(text, recipe, seed=1), AdamW(model, recipe)
        return [reader.train_step(model, optimiser, step, 0.0).loss for step in steps]

    _, stayed, _ = losses(0, INTERLEAVED, 1)
    (back,) = losses(INTERLEAVED)
    assert stayed != back == pytest.approx(stayed, abs=0.2)


def test_the_streaming_loss_is_that_of_one_long_window(model: SpikingLM, text: Bytes) -> None:
    parts, whole = (held_out_passages(text[:401], num_bytes=400, num_tokens=n, num_rows=2) for n in (40, 200))
    assert streaming_loss(model, parts) == pytest.approx(loss_on(model, whole[0].tokens), abs=1e-5)
    assert streaming_loss(model, parts) != pytest.approx(loss_on(model, np.concatenate([w.tokens for w in parts])))
