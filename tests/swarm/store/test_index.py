"""The index of the history needs little more disk space than its rows."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path

from spikemesh.swarm.store.index import FILE_NAME, DiskKeyTable

NUM_PAGES = 16
KEYS_PER_PAGE = 512


def test_log_does_not_keep_earlier_versions_of_the_index(tmp_path: Path) -> None:
    """Keys are random, so each page of the history changes nearly every page of a small index."""
    rng = random.Random(0)
    path = tmp_path / FILE_NAME
    with closing(DiskKeyTable(path)) as table:
        for _ in range(NUM_PAGES):
            page = rng.randbytes(16)
            table.add([(rng.randbytes(16), (page, offset)) for offset in range(KEYS_PER_PAGE)], [page])
        log_bytes = path.with_name(f"{FILE_NAME}-wal").stat().st_size
    assert log_bytes < 2 * path.stat().st_size
