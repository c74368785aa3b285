"""How a watched model is shown: lines that fit, a picture that is one."""

from __future__ import annotations

from collections.abc import Mapping
from xml.etree import ElementTree

import numpy as np
import pytest

from spikemesh.inference.watch import Watched
from spikemesh.report.raster import ASCII, BLOCKS, raster_lines
from spikemesh.report.spike_figure import FORMATS, picture

TEXT = b"a\tb\n<b> & \xc3\xab\x1b[2J ab"


def watched(sizes: Mapping[str, int], *, recalls: bool) -> Watched:
    rng, length = np.random.default_rng(len(sizes)), len(TEXT)
    return Watched(
        text=TEXT,
        num_given=length - 3,
        spikes={name: rng.integers(0, 4, (length, size), np.uint8) for name, size in sizes.items()},
        recalled=np.tril(rng.random((length, length), np.float32), -1) if recalls else None,
    )


@pytest.mark.parametrize("columns", [40, 80, 133])
@pytest.mark.parametrize("num_blocks", [1, 64])
@pytest.mark.parametrize("recalls", [False, True])
def test_lines_fit_into_the_terminal(columns: int, num_blocks: int, recalls: bool) -> None:
    sizes = {f"blocks.{number}.hidden": 9 * (number + 1) for number in range(num_blocks)} | {"output": 70}
    lines = [*raster_lines(watched(sizes, recalls=recalls), columns, plain=False)]
    assert max(map(len, lines)) <= columns
    assert all(line.isprintable() for line in lines)
    assert "output"[:4] in lines[0] and len(lines) == len(TEXT) + 3


@pytest.mark.parametrize(("plain", "letters"), [(False, BLOCKS), (True, ASCII)])
def test_a_neuron_with_a_column_of_its_own_shows_its_spikes(plain: bool, letters: str) -> None:
    seen = watched({"output": 30}, recalls=False)
    first = [*raster_lines(seen, 80, plain=plain)][2]
    shown = first[5:].ljust(30)
    assert [letters.index(letter) for letter in shown] == seen.spikes["output"][0].tolist()
    assert not plain or all(line.isascii() for line in raster_lines(seen, 80, plain=plain))


@pytest.mark.parametrize("recalls", [False, True])
def test_a_picture_holds_the_text_and_each_population(recalls: bool) -> None:
    seen = watched({"blocks.0.stream": 30, "keys": 1000}, recalls=recalls)
    drawn = ElementTree.fromstring(picture(seen, ".svg"))
    said = [element.text or "" for element in drawn.iter("{http://www.w3.org/2000/svg}text")]
    assert "a·b↵<b>·&····[2J·ab" in "".join(said)
    assert {"0.stream", "30 neurons", "keys", "40 of 1,000 neurons", f"{seen.rates['keys']:.2f}"} <= {*said}
    assert ("recalled" in said) == recalls


def test_a_picture_is_what_its_name_says() -> None:
    seen = watched({"output": 30}, recalls=False)
    starts = {form: picture(seen, form)[:4] for form in FORMATS}
    assert starts == {".svg": b"<svg", ".png": b"\x89PNG"}
