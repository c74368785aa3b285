"""What an author does between its own training and the merge, for any model that has a layout.

What is different here: *live* weights, the model's, and *base* are two vectors. Base is the merged model last seen;
live is base plus what is not published yet. Whatever arrives from others is added to both, so progress is never
overwritten; after `extract` live returns to base, and the own contribution comes back through the merge like anyone
else's.

Not thread-safe: call it from the thread that trains. Letters: A coordinate.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
from torch import Tensor, nn

from spikemesh.codec import WEIGHT_ONE, Pieces, encode_delta
from spikemesh.errors import InvalidData
from spikemesh.models import Layout, SpikingLM
from spikemesh.outer.exclusive_rows import OwnRows
from spikemesh.outer.step import NO_TREND, Enlarged, OuterState, Trend, contribution_weight
from spikemesh.train.config import TrainConfig

Floats = npt.NDArray[np.float32]
State = Mapping[str, npt.NDArray[Any]]
Expected = Mapping[str, tuple[tuple[int, ...], type[np.generic]]]
"""Shape and type, by name."""

VECTORS = ("live", "base", "momentum", "error")


@dataclass(frozen=True, kw_only=True)
class Update:
    """One round's work, ready to be published."""

    delta: bytes
    """Encoded, see docs/design/wire-format.md."""
    weight: int
    """In 1/4096ths."""
    num_tokens: int
    num_sent: int


class OuterOptimizer:
    """Publishes what happens to the weights of `model`, by whichever optimiser.

    The model's layout must be the run's; deltas lie on the run's grid of 2 ** `grid_exponent`. `rates` are the
    learning rates of its tensors by name, relative to each other: what moved far by its own measure is sent first.
    """

    def __init__(
        self,
        model: nn.Module,
        recipe: TrainConfig,
        *,
        grid_exponent: int = -26,
        rates: Mapping[str, float] | None = None,
    ) -> None:
        self.model, self.recipe, self.layout = model, recipe, Layout.of(model)
        self._rates = [] if rates is None else [(t.num_coordinates, rates[t.name]) for t in self.layout.tensors]
        self._grid_exponent = grid_exponent
        self._base = self.layout.flatten(model)
        self._outer = OuterState.zero(self.layout.num_coordinates)
        tables = model.graph.ngrams if recipe.whole_rows and isinstance(model, SpikingLM) else ()
        self._rows = OwnRows(self.layout.tensors, {table.name for table in tables})
        self.num_tokens = 0
        """Bytes trained on since the last `extract`: whoever trains counts them here."""

    @property
    def base(self) -> Floats:
        """The merged weights last absorbed [A]; do not write to it. `absorb` does."""
        return self._base

    def rebase(self, theta: Floats) -> None:
        """Take over newer merged weights [A]: live = theta + (live - base), base = theta."""
        base = self._base
        self.layout.update_(self.model, lambda part, live: theta[part] + (live - base[part]))
        np.copyto(base, theta)

    def compute_update(
        self, num_authors: int, staleness: float = 0.0, is_alone: bool = False, *, middle: float | None = None
    ) -> Update:
        """Turn the progress since the last call into a contribution, and rewind live to base.

        `num_authors` share a round; `staleness` counts the rounds of others that this one did not see. It `is_alone`
        if none of them has published of late. Who trains by the recipe's schedule says where in [0, 1] of the run the
        `middle` of the round lay; without that there is no trend.
        """
        weight = contribution_weight(self.recipe, num_authors, staleness)
        num_heard = 1 if is_alone else num_authors
        trend = NO_TREND if middle is None else Trend.at(self.recipe, middle, num_heard)
        own = Enlarged.among(self.recipe, num_heard, self._rows.look(self._base))
        progress = self.layout.flatten(self.model)
        progress -= self._base
        delta = self._outer.step(progress, self.recipe, self._grid_exponent, self._rates, trend, own)
        if self.recipe.whole_rows and num_heard > 1:  # who hears nobody learns nothing of what others leave alone
            added = delta.values(self._grid_exponent) * np.float32(weight / WEIGHT_ONE)
            self._rows.published(self._base, delta.indices, added)
        self.layout.unflatten_(self.model, self._base)
        num_tokens, self.num_tokens = self.num_tokens, 0
        return Update(delta=encode_delta(delta), weight=weight, num_tokens=num_tokens, num_sent=len(delta.indices))

    def state(self) -> dict[str, npt.NDArray[Any] | Pieces]:
        """Everything that `load_state` needs to continue bit for bit, to be written before the next step: these are no
        copies."""
        live = self.in_pieces(dict(self.model.named_parameters()))
        vectors = (live, self._base, self._outer.momentum, self._outer.error)
        num_tokens = np.array([self.num_tokens], np.int64)
        return {**dict(zip(VECTORS, vectors, strict=True)), **self._rows.state(), "num_tokens": num_tokens}

    def in_pieces(self, values: Mapping[str, Tensor]) -> Pieces:
        """What lies like the weights, by tensor name, as one vector [A] of a file."""
        size = (self.layout.num_coordinates,)
        return Pieces(np.dtype(np.float32), size, partial(self.layout.parts, self.model, values))

    def load_state(self, state: State) -> None:
        """Continue where `state()` was taken, also if a learner of another kind added to it. `InvalidData` if it is not
        this run's."""
        vector = ((self.layout.num_coordinates,), np.float32)
        check_state(state, {**dict.fromkeys(VECTORS, vector), "num_tokens": ((1,), np.int64)})
        rows = self._rows.state()
        check_state(state, {name: (values.shape, values.dtype.type) for name, values in rows.items()})
        for name, values in rows.items():
            np.copyto(values, state[name])
        self.layout.unflatten_(self.model, state["live"])
        self._base = state["base"].copy()
        self._outer = OuterState(state["momentum"].copy(), state["error"].copy())
        self.num_tokens = int(state["num_tokens"][0])


def check_state(state: State, expected: Expected) -> None:
    """`InvalidData` unless the `expected` are there, finite and of these shapes and types, whole numbers from 0 on."""
    wanted = {name: (shape, np.dtype(kind)) for name, (shape, kind) in expected.items()}
    seen = {name: (values.shape, values.dtype) for name, values in state.items() if name in wanted}
    if seen != wanted:
        raise InvalidData(f"expected a state with {wanted}, got {seen}; was it written for another run?")
    for name in wanted:
        values = state[name]
        if not np.isfinite(values).all() or (values.dtype == np.int64 and values.min() < 0):
            raise InvalidData(f"expected finite values and counters from 0 on in the state's {name}; it is damaged")
