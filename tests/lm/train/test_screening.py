"""An aggregator closes its cohorts in any thread of a thread pool, and each thread has a heap of its own."""

import platform
import subprocess
import sys

import pytest

from testbed.hang import HANG_S

SCREEN_IN_FOUR_THREADS = """
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import psutil
from torch import nn

from spikemesh import Family
from spikemesh.lm.train import DevicePlan, screening


class Deep(Family):
    def build(self):
        blocks = [nn.Sequential(nn.LayerNorm(64), nn.Linear(64, 64), nn.GELU()) for _ in range(60)]
        return nn.Sequential(nn.Embedding(257, 64), *blocks, nn.Linear(64, 257))


family = Deep(Deep.Config())
draw_sample = lambda: np.zeros((16, 1025), np.int64)
screener = screening.Screener(family, DevicePlan(micro_batch=16), draw_sample, draw_sample)
for thread in [ThreadPoolExecutor(1) for _ in range(4)]:
    thread.submit(screener.compute_gradient, np.zeros(family.num_parameters, np.float32)).result()
    print(psutil.Process().memory_info().rss)
"""


@pytest.mark.long
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="this is about the allocator of glibc")
def test_memory_does_not_grow_with_the_number_of_threads() -> None:
    output = subprocess.check_output([sys.executable, "-c", SCREEN_IN_FOUR_THREADS], timeout=HANG_S)
    first_bytes, *_, last_bytes = map(int, output.split())
    assert last_bytes - first_bytes < 500e6  # The activations of one gradient take 750 MB.
