"""Measure the points of the validation curve, if the admin has named this node as a sealer.

The scorer takes the merged model as it is, and scores it in a thread while the node goes on syncing and sealing. It
then signs the result, and hands it to the `Sealer` for the next manifest. See docs/design/datasets.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable
from dataclasses import dataclass

from spikemesh.errors import ModerationError, SpikemeshError
from spikemesh.notices import Code, Notice
from spikemesh.swarm.codec.curve import is_valid_loss, sign_point
from spikemesh.swarm.crdt import Roster
from spikemesh.swarm.crdt.manifest import RISEN_LOSS_RATIO, Curve, CurvePoint, get_scored_tokens
from spikemesh.swarm.crdt.records import MAX_COUNTER
from spikemesh.swarm.roles.sealer import Sealer, compute_turn_s
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.progress import Progress

Score = Callable[[Vector, Progress], float]
"""Maps the merged weights to their loss on the run's validation set, in nats per byte.

It raises `SpikemeshError` if it lacks the text, code or memory. It must call `advance` on the `Progress` often,
because that call raises an exception to stop it.
"""

POINTS_PER_BUDGET = 32
MAX_PERIOD_S = 3600.0
"""A point is due after each such fraction of the budget, and after this time if the model has been trained since."""

MIN_POINTS_PER_BUDGET = 4
LONE_POINT_TOKENS = 2_000_000
"""A node without a network has only one point per this many tokens, but at least that many points.

Its trainer is the only one, so scoring delays the whole run. A point costs as much as training on about 8,000 tokens.
"""

WATCH_RATIO = 1.5
"""In a public run, a point is also due whenever the tokens since the last cause for concern have grown by this factor.

Its aggregators brake by the curve, and a loss rises most often at the start or after a change.
"""

PERIOD_COORDINATES = 200_000_000
"""A larger model has a longer period. Each point takes a seal, for which all nodes write the whole sum to disk."""

REST_RATIO = 9
FINAL_REST_RATIO = 1
"""After scoring, a node rests for this many times the CPU time that it took, which is then a tenth of one core.

The rest is shorter once the budget is spent. Only a few late updates follow then, and people wait for the result.
"""

POLL_S = 0.5
RETRY_S = 60.0


def compute_period_s(num_coordinates: int) -> float:
    """Return the time after which a point is due, however little of the budget has been spent."""
    return MAX_PERIOD_S * max(1.0, num_coordinates / PERIOD_COORDINATES)


def find_concern_tokens(curve: Curve, roster: Roster, num_tokens: int) -> int:
    """Return the tokens at which the admin last changed the training, or at which the loss began its current rise."""
    concerns = [0]
    for body, steering in roster.steerings:
        changes = steering.changes
        if changes.learning_rate or changes.budget_tokens or changes.round_s:
            concerns.append(body.num_tokens)
    limit = RISEN_LOSS_RATIO * min((point.loss_nats for point in curve), default=0.0)
    risen = list(itertools.takewhile(lambda point: point.loss_nats > limit, reversed(curve)))
    concerns += [point.num_tokens for point in risen[-1:]]
    return max(tokens for tokens in concerns if tokens < num_tokens)  # A rollback may have undone the others.


class _Stopped(Exception):
    """Ends a call of `Score` whose result is no longer needed."""


@dataclass(frozen=True)
class _StopCheck:
    """A `Progress` that displays nothing, and raises `_Stopped` once `should_stop` returns True."""

    should_stop: Callable[[], bool]

    def begin(self, label: str, total: int, unit: str = "bytes") -> None:
        self.advance(0)

    def advance(self, amount: int) -> None:
        if self.should_stop():
            raise _Stopped


class Scorer:
    """Scores the merged model whenever a point is due. It does nothing while the node is not a sealer.

    Attributes:
        score: An `Extension` that has a faster function may replace this before the node runs.
        is_alone: Set this if the node has no network. It then scores a short run less often.
    """

    def __init__(self, context: NodeContext, sealer: Sealer, score: Score) -> None:
        self._context = context
        self._ledger = context.ledger
        self._sealer = sealer
        self.score = score
        self.is_alone = False
        self._scored_tokens = 0
        self._scored_at_s = context.clock.monotonic_s()  # When this node first saw the point with those tokens.
        self._last_cpu_s = 0.0
        self._is_failing = False

    async def run(self) -> None:
        """Add points to the curve until canceled."""
        context = self._context
        await context.has_started.wait()
        while True:
            await self._wait_for_turn()
            try:
                with contextlib.suppress(_Stopped):
                    await self._add_point()
                self._is_failing = False
            except (SpikemeshError, OSError, MemoryError, RuntimeError) as error:  # torch raises no MemoryError.
                if not self._is_failing:  # The cause usually lasts, and one warning is enough.
                    action = "score the model for the validation curve"
                    context.events.emit(Notice.failure(Code.SCORING_FAILED, action, str(error) or "out of memory"))
                self._is_failing = True
                await context.clock.sleep(RETRY_S)

    async def wait_for_final_point(self) -> None:
        """While the budget is spent, wait until the curve has the current model, unless this node cannot score it."""
        while self._ledger.records.is_budget_spent and self._is_due() and not self._is_failing:
            await self._context.clock.sleep(POLL_S)
        if self._sealer.curve != self._ledger.records.curve:
            with contextlib.suppress(ModerationError):  # The sealer's own attempt reports that.
                await self._sealer.seal()

    async def _wait_for_turn(self) -> None:
        """Wait until a point is due, this node has rested, and the sealers before it have had time to add the point."""
        context = self._context
        clock = context.clock
        rest_start_s = clock.monotonic_s()
        while True:
            await context.admission.wait_for(self._is_due)
            due_since_s = clock.monotonic_s()
            scored_tokens = self._scored_tokens
            while self._is_due() and self._scored_tokens == scored_tokens:
                now_s = clock.monotonic_s()
                records = self._ledger.records
                rest_ratio = FINAL_REST_RATIO if records.is_budget_spent else REST_RATIO
                has_rested = now_s - rest_start_s >= rest_ratio * self._last_cpu_s
                sealers = records.sealers_in_turn
                turn = sealers.index(context.identity.id) if context.identity.id in sealers else 0
                is_own_turn = now_s - due_since_s >= turn * (compute_turn_s(self._ledger) + self._last_cpu_s)
                if has_rested and is_own_turn and not context.catch_up.is_busy:
                    return
                await clock.sleep(POLL_S)

    def _is_due(self) -> bool:
        if not self._context.is_sealer:
            return False
        now_s = self._context.clock.monotonic_s()
        scored_tokens = get_scored_tokens(self._sealer.curve)
        if scored_tokens != self._scored_tokens:
            self._scored_tokens = scored_tokens
            self._scored_at_s = now_s

        # While a branch of a partition waits to be averaged, the model is about to change even without training.
        records = self._ledger.records
        budget = records.budget_tokens
        num_tokens = records.num_merged_tokens
        if budget is None or records.waiting or not scored_tokens < num_tokens <= MAX_COUNTER:
            return False
        if self._ledger.genesis.is_public:
            start_tokens = find_concern_tokens(self._sealer.curve, records.roster, num_tokens)
            if num_tokens - start_tokens >= WATCH_RATIO * (scored_tokens - start_tokens):
                return True
        if records.is_budget_spent or now_s - self._scored_at_s >= compute_period_s(self._ledger.num_coordinates):
            return True
        num_points = POINTS_PER_BUDGET
        if self.is_alone:
            num_points = min(num_points, max(MIN_POINTS_PER_BUDGET, budget // LONE_POINT_TOKENS))
        return num_points * num_tokens // budget > num_points * scored_tokens // budget

    def _score_and_time(self, weights: Vector, progress: Progress) -> float:
        # The elapsed time would also count the waits of a busy machine, and leave a short run with hardly any points.
        start_s = self._context.clock.thread_time_s()
        try:
            return self.score(weights, progress)
        finally:
            self._last_cpu_s = self._context.clock.thread_time_s() - start_s

    async def _add_point(self) -> None:
        """Score the current model, and pass the signed point to the sealer."""
        context = self._context
        ledger = self._ledger
        replica = ledger.replica
        reset = replica.records.manifest.body.reset
        scored_tokens = self._scored_tokens
        task = asyncio.current_task()
        assert task is not None

        def should_stop() -> bool:
            # A canceled task waits for its thread, so without this check scoring would delay the node's shutdown.
            if task.cancelling():
                return True
            has_other_point = get_scored_tokens(self._sealer.curve) > scored_tokens
            return has_other_point or ledger.manifest.body.reset != reset

        weights = ledger.materialize(replica.accumulator)
        loss_nats = float(await context.offload(self._score_and_time, weights, _StopCheck(should_stop)))
        if not is_valid_loss(loss_nats):
            raise SpikemeshError(f"its loss is {loss_nats:g}, so its training has diverged.")
        identity = context.identity
        point = CurvePoint(
            num_tokens=replica.records.num_merged_tokens,
            loss_nats=loss_nats,
            digest=replica.digest,
            signer=identity.id,
        )
        await self._sealer.add_point(sign_point(point, ledger.run_id, identity.private_key), reset)
