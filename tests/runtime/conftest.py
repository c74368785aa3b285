from __future__ import annotations

from pathlib import Path

import pytest

from testbed.runtime.models import write_tiny_models


@pytest.fixture(scope="session")
def models(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return write_tiny_models(tmp_path_factory.mktemp("models"))
