"""Initialize one model and print the time and memory that it took as JSON.

python initialize.py SIZE THREADS FOLDER
"""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

PROCESS_START_S = time.monotonic()

from spikemesh.models import ClassicConfig, init, random_init  # noqa: E402
from spikemesh.run.config.presets import load_preset  # noqa: E402
from spikemesh.run.create import CALIBRATION_SEQUENCES, store_initial_weights  # noqa: E402
from spikemesh.store import Store  # noqa: E402
from spikemesh.store.writer import BlobWriter  # noqa: E402
from spikemesh.train import Corpus, TrainConfig, take_spaced_sequences  # noqa: E402

LARGE = ClassicConfig(d_model=4096, d_ff=16384, num_layers=8)
"""A classic model with 1.1 billion weights (dense count)."""


class Profiler:
    """Accumulates the time spent in selected functions. If one calls another, the time counts for both."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}

    def watch(self, owner: Any, name: str, step: str) -> None:
        """Wrap `owner.name`, so that its time is added to `step`."""
        function: Callable[..., Any] = getattr(owner, name)

        def timed(*arguments: Any, **keywords: Any) -> Any:
            start_s = time.monotonic()
            try:
                return function(*arguments, **keywords)
            finally:
                self.seconds[step] = self.seconds.get(step, 0.0) + time.monotonic() - start_s

        setattr(owner, name, timed)


def main() -> None:
    size, threads, folder = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
    cores = sorted(os.sched_getaffinity(0))[:threads]
    os.sched_setaffinity(0, cores)
    profiler = Profiler()
    profiler.seconds["imports"] = time.monotonic() - PROCESS_START_S
    profiler.watch(random_init, "sample_columns", "sampling masks")
    profiler.watch(random_init, "sample_normals", "sampling weights")
    profiler.watch(random_init, "pack_mask", "packing masks")
    profiler.watch(init, "calibrate_neurons", "calibrating neurons")
    profiler.watch(BlobWriter, "write", "writing")
    profiler.watch(BlobWriter, "compute_digest", "hashing")
    profiler.watch(Corpus, "load", "reading data")
    config, train_config = (LARGE, TrainConfig()) if size == "1100m" else load_preset(size)[:2]
    text = Corpus.load(None).train_text
    sample = take_spaced_sequences(text, num_sequences=CALIBRATION_SEQUENCES, seq_len=train_config.seq_len)
    with Store.open(folder) as store:
        digest = store_initial_weights(store, config, sample, seed=0, num_threads=threads)
        num_bytes = store.blobs.size(digest)
    seconds = time.monotonic() - PROCESS_START_S
    profiler.seconds["other"] = seconds - sum(profiler.seconds.values())
    measurements = {
        "num_weights": config.graph.num_weights,
        "num_synapses": sum(t.num_coordinates for t in config.graph.tensor_specs() if t.masked),
        "seconds": seconds,
        "cpu_s": time.process_time(),
        "peak_bytes": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024,
        "fractions": {step: step_s / seconds for step, step_s in profiler.seconds.items()},
        "hash": digest.hex(),
        "num_bytes": num_bytes,
    }
    print(json.dumps(measurements))


if __name__ == "__main__":
    main()
