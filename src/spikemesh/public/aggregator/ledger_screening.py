"""Connect a sealer's `Screening`, which knows only arithmetic, to the run's ledger."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence

import numpy as np

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.public.aggregator.queue import QueuedUpdate
from spikemesh.public.aggregator.schedule import get_max_update_tokens
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.public.screening.screening import ClosedCohort, Screening
from spikemesh.swarm.crdt import Record, RecordSet, Replica, Update
from spikemesh.swarm.sync.backend import NodeContext
from spikemesh.utils.system.memory import release_freed_memory

MAX_OBSERVED = 1024
"""After a start or an absence, a sealer learns the guests' reputations from this many newest updates."""


class LedgerScreening:
    """The screening, and which of the run's updates it has seen. All methods block, and run in a background thread."""

    def __init__(self, context: NodeContext, model: ScreeningModel, secret: bytes) -> None:
        ledger = context.ledger
        self._ledger = ledger
        self.conditions = read_conditions(ledger.records)
        self._own_id = context.identity.id
        self._observed_ids: dict[bytes, None] = {}
        self._num_sealed = 0  # The length of the history at the last call of `observe`.
        self.screening = Screening(
            model,
            tensors=ledger.genesis.tensors,
            fixed_point_exponent=ledger.genesis.fixed_point_exponent,
            rng=np.random.default_rng(int.from_bytes(secret)),
            scratch_folder=ledger.store.folder,
        )

    def observe(self, records: RecordSet) -> list[Update]:
        """Show the screening those of the newest updates that it has not seen. Return them, newest first."""
        limit = min(MAX_OBSERVED, max(len(records.unsealed), len(records) - self._num_sealed))
        new = list[Record]()
        with contextlib.suppress(BlobMissing, StoreCorrupt):  # A newer manifest may have replaced a page.
            new.extend(record for record in records.iter_newest(limit) if record.id not in self._observed_ids)
        self._num_sealed = len(records.manifest.history)
        for record in reversed(new):
            body = record.body
            self.screening.observe(body, is_own=body.signer == self._own_id and body.aggregate is not None)
            self._observed_ids[record.id] = None
            if len(self._observed_ids) > 4 * MAX_OBSERVED:
                del self._observed_ids[next(iter(self._observed_ids))]
        return [record.body for record in new]

    def close(self, cohort: Sequence[QueuedUpdate], replica: Replica, now_s: float) -> ClosedCohort:
        records = replica.records
        budget_tokens = records.budget_tokens or math.inf
        max_claim = get_max_update_tokens(records)
        closed = self.screening.close_cohort(
            [Submitted(update, delta, min(update.num_tokens, max_claim)) for update, delta in cohort],
            self._ledger.materialize(replica.accumulator),
            num_sealers=max(1, len(records.roster.sealers)),
            now_s=now_s,
            progress=records.num_tokens / budget_tokens,
            max_tokens=budget_tokens - records.num_tokens,
        )
        # A node's heap never shrinks by itself (`keep_freed_memory`), so it would keep the size of its busiest round.
        release_freed_memory()
        return closed


def read_conditions(records: RecordSet) -> tuple[object, ...]:
    """Return what must stay the same for the scores of two cohorts to be comparable."""
    settings = records.roster.settings
    return records.manifest.body.rollback_id, settings.learning_rate, settings.dataset
