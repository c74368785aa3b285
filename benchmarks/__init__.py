"""Benchmarks of spikemesh. Run `python -m benchmarks` in the source folder to list them.

Every module directly inside a subject folder (`kernels`, `model`, `edge`, `merge`, `swarm`, `byzantine`) is a
benchmark. It defines `main()`, which returns the exit code, and the first line of its docstring describes it. Helpers
live in subfolders or in `common`. Committed measurements are in `results`.
"""

import os
from pathlib import Path

# No benchmark may contact the public relays. Setting this here also covers a module that is run directly.
os.environ["SPIKEMESH_PUBLIC_RELAYS"] = "none"
os.environ["SPIKEMESH_POWER"] = "mains"  # Nodes would pause on a laptop that is unplugged.

ROOT = Path(__file__).parents[1]
"""The root of the repository."""
