"""Tests for the terminal raster and the figure of `spikemesh generate --watch`."""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping
from xml.etree import ElementTree

import numpy as np
import pytest
from rich.cells import cell_len

from spikemesh.models.spiking.inference.watch import CopySource, SpikeTrace
from spikemesh.ui.display.raster import render_raster
from spikemesh.ui.display.spike_figure import FORMATS, MAX_POPULATIONS, SpikeFigure

TOKENS = (b"", b"a", b"\t", b"b\n", b"<b>", b" & \xc3", b"\xab", b"\x1b[2J", "春眠".encode() * 5, b" ab", b"c")


def make_trace(sizes: Mapping[str, int], *, recalls: bool) -> SpikeTrace:
    rng = np.random.default_rng(len(sizes))
    length = len(TOKENS)
    spikes = {}
    for name, size in sizes.items():
        fires = rng.random((length, size)) < 0.3
        spikes[name] = fires * rng.integers(1, 128, (length, size), np.uint8)
    sources = (None, None, *(CopySource(position - 1, 1.0) for position in range(2, length)))
    return SpikeTrace(
        tokens=TOKENS,
        prompt_length=len(b"".join(TOKENS)) - 2,
        spikes=spikes,
        copy_sources=sources if recalls else None,
    )


@pytest.mark.parametrize("columns", [30, 72, 80, 133])
@pytest.mark.parametrize("num_blocks", [1, 834])
@pytest.mark.parametrize("recalls", [False, True])
@pytest.mark.parametrize("plain", [False, True])
def test_raster_fits_the_terminal(columns: int, num_blocks: int, recalls: bool, plain: bool) -> None:
    sizes = {f"blocks.{number}.hidden": 9 * (number % 64 + 1) for number in range(num_blocks)} | {"output": 70}
    lines = [*render_raster(make_trace(sizes, recalls=recalls), columns, plain=plain)]
    assert max(map(cell_len, lines)) <= columns
    assert all(line.isprintable() for line in lines)
    assert "output"[:4] in lines[0]
    assert not plain or all(line.isascii() for line in lines)
    assert ("copied from" in lines[0]) == (recalls and columns >= 72)
    num_layers = len(lines[1].split()) - 1
    assert " ".join(lines[len(TOKENS) + 4 :]).endswith(f"from {num_layers} of {len(sizes)} layers.")


def count_marks(line: str) -> int:
    """Count the bars and the Braille dots. Unicode lists a glyph's dots in its name, as in BRAILLE PATTERN DOTS-148."""
    return line.count("|") + sum(len(unicodedata.name(char).partition("DOTS-")[2]) for char in line)


@pytest.mark.parametrize("plain", [False, True])
def test_raster_has_one_mark_per_spike(plain: bool) -> None:
    trace = make_trace({"input": 13, "output": 30}, recalls=False)
    trace.spikes["input"][3] = trace.spikes["output"][3] = 0
    lines = [line for line in render_raster(trace, 80, plain=plain) if not line.startswith("generated")]
    num_spikes = np.count_nonzero(np.hstack([*trace.spikes.values()]), axis=1)
    assert [*map(count_marks, lines[2:-2])] == num_spikes.tolist()
    assert "43 of 43 neurons" in lines[-1]


@pytest.mark.parametrize("plain", [False, True])
def test_a_wide_layer_shows_single_neurons_from_end_to_end(plain: bool) -> None:
    trace = make_trace({"output": 100_000}, recalls=False)
    spikes = trace.spikes["output"]
    spikes[:4] = 0
    spikes[0, 0] = spikes[1, -1] = spikes[2] = 1
    spikes[3, 1:100] = 1  # These lie between two neurons that are shown.
    lines = [*render_raster(trace, 80, plain=plain)]
    first, last, num_shown, between = map(count_marks, lines[2:6])
    assert (first, last, between) == (1, 1, 0)
    assert f"{num_shown} of 100,000 neurons" in lines[-1]


@pytest.mark.parametrize("recalls", [False, True])
def test_figure_contains_the_text_and_each_population(recalls: bool) -> None:
    trace = make_trace({"blocks.0.input": 30, "keys": 1000}, recalls=recalls)
    svg = ElementTree.fromstring(SpikeFigure(trace).render(".svg"))
    labels = [element.text or "" for element in svg.iter("{http://www.w3.org/2000/svg}text")]
    assert f"a→b↵<b>·&·□□□[2J{'□' * 30}·abc" in "".join(labels)
    assert {"0.input", "30 neurons", "keys", "40 of 1,000 neurons", f"{trace.rates['keys']:.2f}"} <= {*labels}
    assert ("copy head" in labels) == recalls


def test_raster_labels_each_line_with_its_token() -> None:
    lines = [*render_raster(make_trace({"output": 30}, recalls=True), 120, plain=False)][2:-2]
    labels = [line.split()[0] for line in lines]
    assert labels[1:8] == ["a", r"\t", r"b\n", "<b>", r"·&·\xc3", r"\xab", r"\x1b[2J"]
    assert labels[-3:] == ["generated", "·ab", "c"]  # The prompt ends within " ab".
    assert lines[-1].endswith("[ ab]")


def test_views_of_a_deep_model_span_its_depth() -> None:
    sizes = {f"blocks.{block}.{part}": 8 for block in range(417) for part in ("input", "hidden")}
    trace = make_trace(sizes | {"head.input": 8}, recalls=False)
    svg = ElementTree.fromstring(SpikeFigure(trace).render(".svg"))
    labels = [element.text or "" for element in svg.iter("{http://www.w3.org/2000/svg}text")]
    assert labels.count("8 neurons") == MAX_POPULATIONS
    assert {"0.input", "head.input"} <= {*labels}
    titles = next(render_raster(trace, 80, plain=True)).split()
    assert (titles[0], titles[-1]) == ("0.inpu", "head.i")


def test_figure_format_follows_the_suffix() -> None:
    trace = make_trace({"output": 30}, recalls=False)
    magic_bytes = {suffix: SpikeFigure(trace).render(suffix)[:4] for suffix in FORMATS}
    assert magic_bytes == {".svg": b"<svg", ".png": b"\x89PNG"}
