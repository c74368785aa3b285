"""The periodic task that notices lost blobs and deletes strays. It lists blobs, and never reads one to check it.

Any read that finds a blob damaged moves it out of the store. Its caller need not report that, because this task then
misses the blob. See docs/design/store.md.
"""

from __future__ import annotations

from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.sync.backend import NodeContext

PERIOD_S = 60.0
STRAYS_PERIOD_S = 24 * 3600.0

NUM_COUNTED_DELTAS = 16_384
"""Each pass tests for this many more sealed deltas whether they are still stored.

The node tells the admin how far back it could undo updates, which depends on the deltas that it has. Looking for a
million of them at startup would take too long, so it starts with the newest, and each pass goes further back.
"""


class Housekeeping:
    """Looks after a node's blobs."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context

    async def run(self) -> None:
        """Run until canceled. Raise `StateDamaged` once a blob of the manifest is lost."""
        context = self._context
        ledger = context.ledger
        next_strays_s = context.clock.monotonic_s()
        # Report what was lost at the start before waiting for anything, because the node may stop at once.
        self._report_lost(ledger.take_lost_deltas())
        while True:
            self._report_lost(await context.admission.change(ledger.check_blobs))
            await context.clock.sleep(PERIOD_S)

            if context.clock.monotonic_s() >= next_strays_s:
                next_strays_s = context.clock.monotonic_s() + STRAYS_PERIOD_S
                strays = await context.offload(ledger.find_strays)
                await context.admission.change(ledger.collect_garbage, strays)
            await context.admission.change(ledger.archive.count_further_back, NUM_COUNTED_DELTAS)

    def _report_lost(self, digests: list[bytes]) -> None:
        effect = "Its update is left out until a peer or a bucket delivers it again"
        for digest in digests:
            self._context.events.emit(describe_damaged_file(self._context.ledger.name_blob(digest), effect))
