"""Time mergekit's in-memory linear merge after its imports and a warm-up merge of a tiny pair.

This script runs in mergekit's environment:

    python time_mergekit.py OUT TINY_A TINY_B A B

The lap "merged" ends after reading and merging, and the lap "written" after writing.
"""

import sys
from pathlib import Path

from mergekit.merge_methods import merge_state_dicts
from safetensors.torch import load_file, save_file
from stopwatch import Stopwatch

out, *paths = sys.argv[1:]
for inputs in (paths[:2], paths[2:]):
    Path(out).unlink(missing_ok=True)
    stopwatch = Stopwatch()
    models = [load_file(path) for path in inputs]
    merged = merge_state_dicts(models, "linear", parameters={"weight": [0.5, 0.5]})
    stopwatch.lap("merged")
    save_file(merged, out)
    stopwatch.lap("written")
stopwatch.print_laps()
