"""What a node remembers about its dataset. `spikemesh.lm.dataset` computes and checks it."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec


class DatasetFingerprint(msgspec.Struct, frozen=True):
    """A compact description of the dataset that a node last trained on."""

    data: str
    """The dataset's path, as in `NodeConfig.data`."""
    num_bytes: int
    prefix_hashes: Mapping[str, tuple[int, str]]
    """Maps the name of each sampled document to (number of leading bytes that were hashed, their hash)."""
