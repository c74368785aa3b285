"""Take the signs of one fragment out of a guest's weights. This needs no node, so the emulator uses it too.

Apart from its format, a guest takes the same outer step as a member (`diloco.outer.step`). Its aggregator then decides
what is merged (`public.screening.outer_step`).

Shape letters: P is the number of parameters in a fragment.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.outer.step import Floats, compute_momentum, keep_remainder_
from spikemesh.public.fragments import Fragment
from spikemesh.public.signs import Selection, SignDelta, encode_signs, select_groups
from spikemesh.swarm.codec import Tensors
from spikemesh.swarm.crdt import WEIGHT_ONE
from spikemesh.utils.coordinates import CHUNK_COORDINATES
from spikemesh.utils.files.scratch import Blob

if TYPE_CHECKING:
    from spikemesh.diloco.learner import RoundSnapshot
    from spikemesh.diloco.outer.optimizer import OuterOptimizer, State

MAX_MOMENTUM = 0.6
"""With 32 guests, 0.7 gained nothing."""
MIN_MOMENTUM_WORKERS = 2.4
"""A smaller swarm has the momentum of this many workers, which is 0.25. A lone guest would otherwise fall back by a
whole round until its aggregate arrives."""

STATE_KEY = "fragments.sent_at_tokens"


class FragmentSender:
    """Compresses a guest's fragments, and counts the tokens that it has trained since it last sent each."""

    def __init__(self, fragments: Sequence[Fragment]) -> None:
        self.fragments = fragments
        # The tokens of the current round when each fragment was last sent. They are negative for an earlier round.
        self._sent_at_tokens = [0] * len(fragments)

    def count_unsent_tokens(self, round_tokens: int) -> list[int]:
        """Return the tokens that each fragment would report, if the current round has `round_tokens` so far."""
        return [max(0, round_tokens - sent_at) for sent_at in self._sent_at_tokens]

    def may_train(self, step_tokens: int, *, round_tokens: int, max_tokens: float) -> bool:
        """Return whether one more step keeps to the pace of `max_tokens` per round.

        Each fragment that is sent allows its share of them. A fast guest would otherwise train a whole round's tokens
        at once, and its fragments would be up to a round old when they are due.
        """
        unsent_tokens = self.count_unsent_tokens(round_tokens)
        share = max_tokens / len(self.fragments)
        if max(unsent_tokens) + step_tokens > max_tokens:
            return False
        return step_tokens > share or min(unsent_tokens) < share

    def reset(self) -> None:
        """Note that the local changes were discarded, and that a new round has begun."""
        self._sent_at_tokens = [0] * len(self.fragments)

    def state(self) -> Tensors:
        return {STATE_KEY: np.array(self._sent_at_tokens, np.int64)}

    def load_state(self, state: State) -> None:
        """Restore `state()`, if the node was a guest when it saved this."""
        if STATE_KEY in state and state[STATE_KEY].shape == (len(self.fragments),):
            self._sent_at_tokens = state[STATE_KEY][:].tolist()

    def compress(
        self, outer: OuterOptimizer, snapshot: RoundSnapshot, index: int, *, max_bytes: float = math.inf
    ) -> RoundResult:
        """Move the changes of the fragment `index` out of the live weights.

        Args:
            max_bytes: The size that the guest's uplink allows for all fragments of a round. A smaller delta leaves some
                changes for later rounds.

        Raises:
            UpdateWithheld: If the changes are not finite or far out of scale. Call `OuterOptimizer.reset` afterward.
        """
        round_number = outer.num_rounds + 1
        if snapshot.is_over:
            outer.end_round(snapshot.summary.max_change)
        selection = select_groups(outer.num_coordinates, max_bytes, round_number)
        momentum = compute_guest_momentum(snapshot.participation.num_workers, round_number)
        delta = extract_signs(outer, self.fragments[index].span, selection, momentum)

        num_tokens = self.count_unsent_tokens(snapshot.num_tokens)[index]
        self._sent_at_tokens[index] = snapshot.num_tokens
        if snapshot.is_over:
            self._sent_at_tokens = [sent_at - snapshot.num_tokens for sent_at in self._sent_at_tokens]
        return RoundResult(
            delta=delta, weight=WEIGHT_ONE, num_tokens=num_tokens, is_merged_directly=False, fragment=index
        )


def extract_signs(outer: OuterOptimizer, span: slice, selection: Selection, momentum: float) -> Blob:
    """Move the signs of the changes [P] at the coordinates `span` out of the live weights, and encode them."""

    def take_signs(changes: Floats) -> SignDelta:
        groups = []
        # Unlike a tile, a chunk stays in the CPU's cache during all these passes.
        for start in range(0, len(changes), CHUNK_COORDINATES):
            chunk = changes[start : start + CHUNK_COORDINATES]
            sent = SignDelta.from_values(chunk, selection)
            keep_remainder_(chunk, slice(None), sent[:], momentum)
            groups.append(sent.groups)
        return SignDelta(len(changes), selection, np.concatenate(groups))

    return encode_signs(outer.extract(take_signs, span), span.stop - span.start, outer.scratch_folder)


def compute_guest_momentum(num_workers: int, num_rounds: int) -> float:
    """Compute the momentum of a guest. It also stands in for the last update, until its aggregate has arrived."""
    return min(compute_momentum(1.0, max(num_workers, MIN_MOMENTUM_WORKERS), num_rounds), MAX_MOMENTUM)


class DelayMeter:
    """Measures for how many rounds a guest trains on before it has merged the aggregate with one of its fragments.

    That equals the mean share of its fragments that are on their way during a step (Little's law). No clock is needed.

    Attributes:
        delay: The result for the last round that has ended.
    """

    def __init__(self, num_fragments: int) -> None:
        self._num_fragments = num_fragments
        self._num_steps = 0
        self._total_pending = 0
        self.delay = 0.0

    def count_step(self, num_pending: int) -> None:
        """Count a step whose weights lacked this many of the fragments that the guest has sent."""
        self._num_steps += 1
        self._total_pending += num_pending

    def end_round(self) -> None:
        if self._num_steps:
            self.delay = self._total_pending / self._num_steps / self._num_fragments
        self._num_steps = 0
        self._total_pending = 0
