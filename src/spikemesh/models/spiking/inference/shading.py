"""Reduce recorded events to what a spike raster can show: some of the neurons, and a few shades.

A raster plots which neurons fired at which token. An event's *level* is its size: 0 for silence, or 1 to `max_event`.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

NUM_SHADES = 3
DARKEST_PERCENTILE = 90
"""The shades divide the levels up to this percentile evenly. With the maximum, one outlier would make all else pale."""


def shade_events(levels: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint8]:
    """Map the levels [tokens, neurons] of one layer to shades from 1 to `NUM_SHADES`, and silence to 0.

    Binary spikes get the darkest shade.
    """
    if not levels.any():
        return levels
    darkest_level = np.percentile(levels[levels > 0], DARKEST_PERCENTILE)
    shades = np.ceil(levels / darkest_level * NUM_SHADES)
    return np.asarray(np.minimum(shades, NUM_SHADES), np.uint8)


def spread_indices(size: int, limit: int) -> list[int]:
    """Return up to `limit` evenly spaced indices below `size`, in increasing order. They include the last one."""
    descending = np.linspace(size - 1, 0, min(size, limit))
    return sorted(round(float(index)) for index in descending)
