"""Why a node pins its model. This module imports nothing heavy."""

from enum import StrEnum


class PinReason(StrEnum):
    """Why a node has pinned its model as a restore point before it adopted a manifest."""

    CAUGHT_UP = "caught-up"
    """The node lacked deltas, and took the new sum on trust. That is normal after an absence."""
    WRONG_SUM = "wrong-sum"
    """The node had all deltas, and the signed sum is not their sum."""
    DISCARDED_UPDATES = "discarded-updates"
    """The manifest removes updates that the node could not add again, or most of the model's updates."""
