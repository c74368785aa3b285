"""A float32 copy of a model's trainable parameters in main memory, on which rounds are published in the background.

The inner optimizer changes the model while the outer optimizer changes the copy. The mirror adds up the changes to the
copy, and `update_model` adds them to the model. The copy gets the model's own steps only in `read_model`, because a
rebase does not depend on them. Each direction thus moves the weights once, and the arithmetic runs in the background.

The part of a change that is too small for a bf16 or fp16 parameter remains in the mirror, where it adds up with later
changes.

Shape letters: A is the number of trainable parameters, without pruned weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

import numpy as np

from spikemesh.diloco.outer.step import Floats
from spikemesh.utils.coordinates import Vector, iter_tiles


class MirroredWeights(Protocol):
    """The trainable parameters of a model on any device, as a flat vector [A]."""

    @property
    def is_float32(self) -> bool:
        """Whether all parameters are float32, so that `write` and `add` lose nothing."""

    def read_into(self, values: Floats) -> None:
        """Copy the weights into `values`."""

    def write(self, theta: Vector) -> None:
        """Overwrite the weights."""

    def add(self, changes: Floats) -> None:
        """Add `changes` to the weights. Unless `is_float32`, overwrite `changes` with what rounding has dropped."""

    def stash(self) -> None:
        """Save the weights for `unstash`."""

    def unstash(self) -> None:
        """Restore the weights that `stash` has saved."""


class Mirror:
    """The copy, as a vector [A] whose slices the outer optimizer can read and assign.

    Args:
        weights: The model's weights. The constructor overwrites them.
        theta: The initial values [A].

    Attributes:
        is_lent: Whether the model has other weights than its own. It stays True if Ctrl-C interrupts the end of `lend`.
    """

    dtype = np.dtype(np.float32)

    def __init__(self, weights: MirroredWeights, theta: Vector) -> None:
        self._weights = weights
        self.shape = theta.shape
        self.is_lent = False
        self._values: Floats = np.empty(theta.shape, np.float32)
        for span in iter_tiles(len(self._values)):
            self._values[span] = theta[span]
        self._changes: Floats = np.empty_like(self._values)  # What the model lacks, if `_has_changes`.
        self._is_update_due = False
        self.overwrite_model()

    @property
    def _has_changes(self) -> bool:
        return self._is_update_due or not self._weights.is_float32

    # --- In jobs

    def __getitem__(self, span: slice, /) -> Floats:
        values = self._values[span]
        values.flags.writeable = False  # A change in place would bypass `_changes`, and never reach the model.
        return values

    def __setitem__(self, span: slice, values: Floats, /) -> None:
        if not self._has_changes:
            self._changes.fill(0)  # In `update_model`, the training loop would have to wait for this.
        self._is_update_due = True
        self._changes[span] += values - self._values[span]
        self._values[span] = values

    # --- In the loop's thread, between two jobs

    def update_model(self) -> None:
        """Add the changes to the copy since the last call to the model."""
        if self._is_update_due:
            self._weights.add(self._changes)
            self._is_update_due = False

    def read_model(self) -> None:
        """Bring the steps that the model has taken into the copy."""
        self._weights.read_into(self._values)
        if self._has_changes:
            self._values += self._changes

    def overwrite_model(self) -> None:
        """Load the copy into the model, and discard the model's steps since the last `read_model`."""
        self._weights.write(self._values)
        self._is_update_due = False
        if not self._weights.is_float32:
            rounded = self._changes
            self._weights.read_into(rounded)
            np.subtract(self._values, rounded, out=self._changes)

    # --- In the loop's thread, at any time

    @contextmanager
    def lend(self, theta: Vector) -> Iterator[None]:
        """Load the weights `theta` [A] into the model for the duration of a `with` block. The copy is not used."""
        self._weights.stash()
        self.is_lent = True
        try:
            self._weights.write(theta)
            yield
        finally:
            self._weights.unstash()
            self.is_lent = False
