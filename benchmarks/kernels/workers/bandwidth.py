"""Measure one core's memory bandwidth with a plain loop. The argument selects `copy` or `add`.

The four arrays are as large as those in `lif.py`, so the same fraction of them fits in the caches. The byte count is
what the program reads plus what it writes.
"""

from __future__ import annotations

import sys

import numpy as np
import torch

from benchmarks.kernels.workers.protocol import serve_steps

NUM_VALUES = 8 * 4096 * 512


def main() -> None:
    torch.set_num_threads(1)
    first, second, third, fourth = (torch.from_numpy(np.ones(NUM_VALUES, np.float32)) for _ in range(4))

    def copy() -> dict[str, int]:
        np.copyto(third.numpy(), first.numpy())
        np.copyto(fourth.numpy(), second.numpy())
        return {"bytes": 4 * first.nbytes}

    def add() -> dict[str, int]:
        torch.add(first, second, alpha=2.0, out=third)
        torch.add(second, third, alpha=2.0, out=fourth)
        return {"bytes": 6 * first.nbytes}

    serve_steps({"copy": copy, "add": add}[sys.argv[1]])


if __name__ == "__main__":
    main()
