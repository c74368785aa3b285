"""Tests for the terminal raster and the figure of `spikemesh generate --watch`."""

from __future__ import annotations

from collections.abc import Mapping
from xml.etree import ElementTree

import numpy as np
import pytest
from rich.cells import cell_len

from spikemesh.lm.inference.watch import CopySource, SpikeTrace
from spikemesh.ui.display.raster import ASCII, BLOCKS, render_raster
from spikemesh.ui.display.spike_figure import FORMATS, MAX_POPULATIONS, SpikeFigure

TOKENS = (b"", b"a", b"\t", b"b\n", b"<b>", b" & \xc3", b"\xab", b"\x1b[2J", "春眠".encode() * 5, b" ab", b"c")


def make_trace(sizes: Mapping[str, int], *, recalls: bool, max_event: int = 127) -> SpikeTrace:
    rng = np.random.default_rng(len(sizes))
    length = len(TOKENS)
    spikes = {}
    for name, size in sizes.items():
        fires = rng.random((length, size)) < 0.3
        spikes[name] = fires * rng.integers(1, max_event + 1, (length, size), np.uint8)
    sources = (None, None, *(CopySource(position - 1, 1.0) for position in range(2, length)))
    return SpikeTrace(
        tokens=TOKENS,
        prompt_length=len(b"".join(TOKENS)) - 2,
        spikes=spikes,
        copy_sources=sources if recalls else None,
    )


@pytest.mark.parametrize("columns", [40, 80, 133])
@pytest.mark.parametrize("num_blocks", [1, 834])
@pytest.mark.parametrize("recalls", [False, True])
def test_raster_fits_the_terminal(columns: int, num_blocks: int, recalls: bool) -> None:
    sizes = {f"blocks.{number}.hidden": 9 * (number % 64 + 1) for number in range(num_blocks)} | {"output": 70}
    lines = [*render_raster(make_trace(sizes, recalls=recalls), columns, plain=False)]
    assert max(map(cell_len, lines)) <= columns
    assert all(line.isprintable() for line in lines)
    assert "output"[:4] in lines[0]
    is_incomplete = lines[-1].endswith(f" of {len(sizes)} layers of neurons fit")
    assert is_incomplete == (len(lines[1].split()) - 1 < len(sizes))
    assert len(lines) == len(TOKENS) + 3 + is_incomplete


@pytest.mark.parametrize(("plain", "letters"), [(False, BLOCKS), (True, ASCII)])
@pytest.mark.parametrize(("max_event", "expected_shades"), [(1, {0, 3}), (127, {0, 1, 2, 3})])
def test_raster_shows_larger_events_darker(
    plain: bool, letters: str, max_event: int, expected_shades: set[int]
) -> None:
    trace = make_trace({"output": 30}, recalls=False, max_event=max_event)
    lines = [line for line in render_raster(trace, 80, plain=plain) if not line.startswith("generated")]
    indent = lines[0].index("output")
    rows = [line.replace("春", "..").replace("眠", "..")[indent:].ljust(30) for line in lines]
    shades = np.array([letters.index(letter) for row in rows[2:] for letter in row])
    levels = trace.spikes["output"].ravel()
    assert set(shades) == expected_shades
    assert np.array_equal(shades > 0, levels > 0)
    assert (np.diff(shades[np.argsort(levels)]) >= 0).all()
    assert not plain or all(line.isascii() for line in render_raster(trace, 80, plain=plain))


@pytest.mark.parametrize("recalls", [False, True])
def test_figure_contains_the_text_and_each_population(recalls: bool) -> None:
    trace = make_trace({"blocks.0.input": 30, "keys": 1000}, recalls=recalls)
    svg = ElementTree.fromstring(SpikeFigure(trace).render(".svg"))
    labels = [element.text or "" for element in svg.iter("{http://www.w3.org/2000/svg}text")]
    assert f"a→b↵<b>·&·□□□[2J{'□' * 30}·abc" in "".join(labels)
    assert {"0.input", "30 neurons", "keys", "40 of 1,000 neurons", f"{trace.rates['keys']:.2f}"} <= {*labels}
    assert ("copy head" in labels) == recalls


def test_raster_labels_each_line_with_its_token() -> None:
    lines = [*render_raster(make_trace({"output": 30}, recalls=True), 120, plain=False)][2:]
    labels = [line.split()[0] for line in lines]
    assert labels[1:8] == ["a", r"\t", r"b\n", "<b>", r"·&·\xc3", r"\xab", r"\x1b[2J"]
    assert labels[-3:] == ["generated", "·ab", "c"]  # The prompt ends within " ab".
    assert lines[-1].endswith("[ ab]")


@pytest.mark.parametrize("size", [30, 1000])
def test_silent_population_is_blank(size: int) -> None:
    trace = make_trace({"output": size}, recalls=False)
    trace.spikes["output"][:] = 0
    assert not set(BLOCKS[1:]) & set("".join(render_raster(trace, 80, plain=False)))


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
