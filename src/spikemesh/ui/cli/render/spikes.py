"""The output of `spikemesh generate --watch`."""

from __future__ import annotations

import shutil
from pathlib import Path

from spikemesh.lm.inference.watch import SpikeTrace
from spikemesh.ui.cli.streams import can_print
from spikemesh.ui.display.formatting import sanitize_text
from spikemesh.ui.display.raster import BLOCKS, format_legend, render_raster
from spikemesh.utils.files import write_file_atomic


def print_spikes(trace: SpikeTrace) -> None:
    """Print the text, and then one line of spikes for each of its bytes."""
    plain = not can_print(BLOCKS)
    print(sanitize_text(trace.text.decode(errors="replace")), end="\n\n")
    for line in render_raster(trace, shutil.get_terminal_size().columns, plain=plain):
        print(line)
    print(f"\n{format_legend(plain=plain)}")


def save_spikes(trace: SpikeTrace, out: Path) -> None:
    """Draw the spikes into the image file `out`."""
    from spikemesh.ui.display.spike_figure import SpikeFigure  # Needs matplotlib, which is optional.

    image = SpikeFigure(trace).render(out.suffix)
    write_file_atomic(out, image)
    print(f"{out}: {len(trace.text)} bytes of text, from a model with {len(trace.spikes)} layers of neurons.")
