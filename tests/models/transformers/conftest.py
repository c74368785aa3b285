from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest


@pytest.fixture(scope="package", autouse=True)
def shared_trials() -> Iterator[None]:
    """Keep the sandbox for configs running between models, because each start imports torch."""
    from spikemesh.models.transformers import family

    trials = family.TRIALS
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(family, "TRIALS", SimpleNamespace(call=trials.call, stop=lambda: None))
        yield
    trials.stop()
