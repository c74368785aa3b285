"""Keep an aggregator's `Screening`, which knows only arithmetic, informed of the updates in the run's ledger."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

from spikemesh.errors import BlobMissing, StoreCorrupt
from spikemesh.public.fragments import Fragment
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.public.screening.screening import Screening
from spikemesh.swarm.crdt import Record, RecordSet, Update
from spikemesh.swarm.sync.backend import NodeContext

MAX_OBSERVED = 1024
"""After a start or an absence, an aggregator learns the guests' reputations from this many newest updates."""


class RunScreening(Screening):
    """The screening of a node, which remembers the updates that it has seen. Its methods block.

    Attributes:
        conditions: What `read_conditions` returned when this screening began.
    """

    def __init__(self, context: NodeContext, model: ScreeningModel, fragments: Sequence[Fragment]) -> None:
        ledger = context.ledger
        super().__init__(
            model,
            fragments=fragments,
            fixed_point_exponent=ledger.genesis.fixed_point_exponent,
            scratch_folder=ledger.store.folder,
        )
        self.conditions = read_conditions(ledger.records)
        self._own_id = context.identity.id
        self._observed_ids: dict[bytes, None] = {}
        self._num_sealed = 0  # The length of the history at the last call of `observe_newest`.

    def observe_newest(self, records: RecordSet) -> list[Update]:
        """Observe those of the newest updates that are new to this screening. Return them, newest first."""
        limit = min(MAX_OBSERVED, max(len(records.unsealed), len(records) - self._num_sealed))
        new = list[Record]()
        with contextlib.suppress(BlobMissing, StoreCorrupt):  # A newer manifest may have replaced a page.
            new.extend(record for record in records.iter_newest(limit) if record.id not in self._observed_ids)
        self._num_sealed = len(records.manifest.history)
        for record in reversed(new):
            body = record.body
            self.observe(body, is_own=body.signer == self._own_id and body.aggregate is not None)
            self._observed_ids[record.id] = None
            if len(self._observed_ids) > 4 * MAX_OBSERVED:
                del self._observed_ids[next(iter(self._observed_ids))]
        return [record.body for record in new]


def read_conditions(records: RecordSet) -> tuple[object, ...]:
    """Return what must stay the same for the scores of two cohorts to be comparable."""
    settings = records.roster.settings
    return records.manifest.body.rollback_id, settings.learning_rate, settings.dataset
