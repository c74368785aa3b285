"""Import a NIR graph into SpikingJelly, run it one token at a time, and print the spikes as JSON.

This script runs in SpikingJelly's environment:

    python run_spikingjelly.py GRAPH.nir ARRAYS.npz

ARRAYS holds `currents` [tokens, width], the `sizes` of the populations, and the axonal `delays` [width] of the
populations that read the residual stream (empty without delays). The graph has no delay nodes, so this script buffers
the delayed spikes.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import numpy as np
import torch
from spikingjelly.activation_based.nir_exchange import import_from_nir


def run(net: Any, arrays: Any) -> np.ndarray:
    currents, delays, sizes = arrays["currents"], arrays["delays"], arrays["sizes"]
    offsets = np.concatenate([[0], np.cumsum(sizes)])
    num_blocks, width = len(sizes) // 2, currents.shape[1]
    past = [np.zeros((num_blocks, width), np.float32)] * int(delays.max(initial=0))  # oldest step first
    state, rows = None, []
    for u in currents:
        x = u
        if len(delays):
            by_delay = [np.zeros((num_blocks, width), np.float32), *reversed(past)]
            delayed = [np.choose(delays, [spikes[b] for spikes in by_delay]) for b in range(num_blocks)]
            x = np.concatenate([u, *delayed])
        with torch.no_grad():
            out, state = net(torch.from_numpy(x)[None], state)
        rows.append(out[0].numpy())
        streams = [rows[-1][offsets[2 * b] : offsets[2 * b + 1]] for b in range(num_blocks)]
        past = [*past, np.stack(streams)][1:]
    return np.stack(rows)


def main() -> None:
    try:
        net = import_from_nir(sys.argv[1], dt=1e-4)
    except (
        ValueError,
        NotImplementedError,
        KeyError,
        TypeError,
    ) as error:  # The importer raises these for unsupported graphs.
        print(json.dumps({"error": f"{type(error).__name__}: {error}"}))
        return
    spikes = run(net, np.load(sys.argv[2]))
    print(json.dumps({"spikes": spikes.astype(int).tolist()}))


if __name__ == "__main__":
    main()
