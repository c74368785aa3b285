from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.run.pruning_node import create_run, open_ledger
from tests.run.restore.keeping import Keeping


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Keeping]:
    create_run(tmp_path)
    with open_ledger(tmp_path) as ledger:
        yield Keeping(tmp_path, ledger)
