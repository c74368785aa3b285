"""A watched model does what it does unwatched, and what is told of it is what its parts compute."""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
import pytest
import torch

from spikemesh.inference import EventEngine, generate
from spikemesh.inference.watch import MAX_BYTES, Watched, watch
from spikemesh.models import ClassicConfig, ModelConfig, dense_tensors, initialise
from spikemesh.models.burst import BurstConfig
from spikemesh.run.model_file import Tensors
from spikemesh.snn.copy_head import Recall

CONFIGS = [
    ClassicConfig(width=32, hidden=48, density=0.25),
    BurstConfig(width=32, hidden=48, density=0.25, ngram_rows=64, ngram_width=16, memory_heads=1),
]
PROMPT = b"def name(self, name):\n    self."


@pytest.fixture(scope="module", params=CONFIGS, ids=lambda config: config.family)
def model(request: pytest.FixtureRequest) -> tuple[ModelConfig, Tensors]:
    torch.set_num_threads(1)
    text = np.frombuffer(Path(argparse.__file__).read_bytes()[: 8 * 64], np.uint8)
    tensors = dense_tensors(initialise(request.param, text.reshape(8, 64).astype(np.int64), seed=1))
    if request.param.graph.recall is not None:
        tensors["recall.gain"] = np.array([0.9], np.float32)
    return request.param, tensors


@pytest.fixture(scope="module")
def watched(model: tuple[ModelConfig, Tensors]) -> Watched:
    return watch(*model, PROMPT, num_bytes=20, temperature=0)


@pytest.mark.parametrize(("temperature", "prompt"), [(0, PROMPT), (1.0, PROMPT), (1.0, b"")])
def test_it_writes_what_it_writes_unwatched(
    model: tuple[ModelConfig, Tensors], temperature: float, prompt: bytes
) -> None:
    seen = watch(*model, prompt, num_bytes=30, temperature=temperature, seed=5)
    written = generate(EventEngine(*model), prompt, num_bytes=30, temperature=temperature, seed=5)
    assert seen.text[seen.num_given :] == written
    assert seen.text[: seen.num_given] == (prompt or b"\n")


def test_the_raster_has_every_spike(model: tuple[ModelConfig, Tensors], watched: Watched) -> None:
    session = EventEngine(*model).session()
    session.read(watched.text)
    assert watched.rates == pytest.approx(session.rates())
    assert {name: spikes.shape for name, spikes in watched.spikes.items()} == {
        name: (len(watched.text), population.size) for name, population in model[0].graph.neurons.items()
    }
    assert min(watched.rates.values()) > 0


@pytest.mark.parametrize("num_bins", [1, 7, 1000])
def test_bins_lose_no_spike(watched: Watched, num_bins: int) -> None:
    for name, spikes in watched.spikes.items():
        bins = watched.binned(name, num_bins)
        size = spikes.shape[1]
        sizes = np.diff([size * k // bins.shape[1] for k in range(bins.shape[1] + 1)])
        assert bins.shape[1] == min(num_bins, size)
        np.testing.assert_allclose(bins @ sizes, spikes.sum(axis=1))


def test_what_is_recalled_is_what_the_module_computes(model: tuple[ModelConfig, Tensors], watched: Watched) -> None:
    """Each byte's part, added up over equal bytes; what the model wrote it does not recall."""
    config, tensors = model
    if config.graph.recall is None:
        assert watched.recalled is None and watched.most_recalled(9, 3) == []
        return
    assert watched.recalled is not None
    module, tokens = Recall(config.graph.recall.longest), torch.tensor([*watched.text])
    module.load_state_dict({name: torch.from_numpy(tensors[f"recall.{name}"]) for name in module.state_dict()})
    with torch.no_grad():
        parts = [module(tokens[:end].unsqueeze(1), 1, max(0, end - watched.num_given)) for end in range(1, len(tokens))]
    expected = torch.cat(parts)[:, 0].numpy()
    summed = watched.recalled[1:] @ torch.nn.functional.one_hot(tokens, 256).numpy()
    np.testing.assert_allclose(summed, expected, atol=1e-5)
    assert expected.max() > 0.3


def test_only_earlier_bytes_are_recalled(watched: Watched) -> None:
    for position in range(len(watched.text)):
        found = watched.most_recalled(position, 1000)
        assert all(one.position < position for one in found)
        assert [one.share for one in found] == sorted((one.share for one in found), reverse=True)
        assert not found or sum(one.share for one in found) == pytest.approx(1, abs=1e-5)


def test_reading_alone(model: tuple[ModelConfig, Tensors]) -> None:
    assert watch(*model, b"a", num_bytes=0).text == b"a"


def test_a_long_text_is_refused(model: tuple[ModelConfig, Tensors]) -> None:
    with pytest.raises(ValueError, match="at most 1,000 bytes"):
        watch(*model, b"a", num_bytes=MAX_BYTES)
