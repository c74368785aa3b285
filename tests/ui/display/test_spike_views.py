"""Tests for the terminal raster and the figure of `spikemesh generate --watch`."""

from __future__ import annotations

from collections.abc import Mapping
from xml.etree import ElementTree

import numpy as np
import pytest

from spikemesh.lm.inference.watch import SpikeTrace
from spikemesh.ui.display.raster import ASCII, BLOCKS, render_raster
from spikemesh.ui.display.spike_figure import FORMATS, SpikeFigure

TEXT = b"a\tb\n<b> & \xc3\xab\x1b[2J ab"


def make_trace(sizes: Mapping[str, int], *, recalls: bool) -> SpikeTrace:
    rng, length = np.random.default_rng(len(sizes)), len(TEXT)
    return SpikeTrace(
        text=TEXT,
        prompt_length=length - 3,
        spikes={name: rng.integers(0, 4, (length, size), np.uint8) for name, size in sizes.items()},
        copy_logits=np.tril(rng.random((length, length), np.float32), -1) if recalls else None,
    )


@pytest.mark.parametrize("columns", [40, 80, 133])
@pytest.mark.parametrize("num_blocks", [1, 64])
@pytest.mark.parametrize("recalls", [False, True])
def test_raster_fits_the_terminal(columns: int, num_blocks: int, recalls: bool) -> None:
    sizes = {f"blocks.{number}.hidden": 9 * (number + 1) for number in range(num_blocks)} | {"output": 70}
    lines = [*render_raster(make_trace(sizes, recalls=recalls), columns, plain=False)]
    assert max(map(len, lines)) <= columns
    assert all(line.isprintable() for line in lines)
    assert "output"[:4] in lines[0] and len(lines) == len(TEXT) + 3


@pytest.mark.parametrize(("plain", "letters"), [(False, BLOCKS), (True, ASCII)])
def test_raster_shows_exact_spikes_with_one_column_per_neuron(plain: bool, letters: str) -> None:
    trace = make_trace({"output": 30}, recalls=False)
    first = [*render_raster(trace, 80, plain=plain)][2]
    row = first[5:].ljust(30)
    assert [letters.index(letter) for letter in row] == trace.spikes["output"][0].tolist()
    assert not plain or all(line.isascii() for line in render_raster(trace, 80, plain=plain))


@pytest.mark.parametrize("recalls", [False, True])
def test_figure_contains_the_text_and_each_population(recalls: bool) -> None:
    trace = make_trace({"blocks.0.stream": 30, "keys": 1000}, recalls=recalls)
    svg = ElementTree.fromstring(SpikeFigure(trace).render(".svg"))
    labels = [element.text or "" for element in svg.iter("{http://www.w3.org/2000/svg}text")]
    assert "a·b↵<b>·&····[2J·ab" in "".join(labels)
    assert {"0.stream", "30 neurons", "keys", "40 of 1,000 neurons", f"{trace.rates['keys']:.2f}"} <= {*labels}
    assert ("copy head" in labels) == recalls


def test_figure_format_follows_the_suffix() -> None:
    trace = make_trace({"output": 30}, recalls=False)
    magic_bytes = {suffix: SpikeFigure(trace).render(suffix)[:4] for suffix in FORMATS}
    assert magic_bytes == {".svg": b"<svg", ".png": b"\x89PNG"}
