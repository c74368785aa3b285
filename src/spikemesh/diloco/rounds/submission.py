"""A guest's side of validation: submit an update to the sealers until there is a verdict.

A *guest* is a worker without an invite in a public run. Its update counts only after a sealer has tested it on held-out
data and published it (`swarm.roles.guest_validator`). `RoundManager` waits here before the guest's next round.
Submitting the same record again is how a guest asks for the verdict.
"""

from __future__ import annotations

from collections.abc import Callable

from spikemesh.notices import Code, Notice
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.events import describe_damaged_file
from spikemesh.swarm.node import Node
from spikemesh.swarm.sync.repair import name_blob

VERDICT_POLL_S = 0.25
"""Time before a guest first asks for the verdict again. It doubles up to `MAX_VERDICT_POLL_S`."""

MAX_VERDICT_POLL_S = 1.0

MAX_UNCONFIRMED_VERDICTS = 30
"""A guest stops waiting after this many "accepted" verdicts without receiving its update. Verdicts can be forged."""

QUIET_WAIT_S = 30.0
"""A guest reports waiting for a verdict as a pause only after this long."""


async def submit_until_decided(node: Node, record: Record, report_pause: Callable[[Notice], None]) -> str | None:
    """Submit an update until the run has it, or it can no longer count. If a sealer refuses it, return the reason."""
    wait_s = VERDICT_POLL_S
    start_s = node.clock.monotonic_s()
    num_accepted = 0
    delta_hash = record.body.delta_hash
    has_checked_delta = False
    while _is_open(node, record):
        if not node.ledger.store.blobs.has(delta_hash):  # No peer has a copy, so no sealer could ever judge it.
            node.events.emit(describe_damaged_file(name_blob(node.ledger, delta_hash), "This update is dropped"))
            break
        verdict = await node.submit(record)
        if verdict is not None and verdict.state == "refused":
            return verdict.reason
        num_accepted += verdict is not None and verdict.state == "accepted"
        if num_accepted > MAX_UNCONFIRMED_VERDICTS:
            break
        if node.clock.monotonic_s() - start_s > QUIET_WAIT_S:
            text = "training is paused until a sealer validates the last update"
            answer = "none is reachable" if verdict is None else verdict.reason
            if answer:
                text += f" ({answer})"
            report_pause(Notice.warning(Code.PAUSED_FOR_VERDICT, text, is_sealer_reachable=verdict is not None))
            if not has_checked_delta:  # Reading a damaged delta removes it from the store, which ends this loop.
                await node.offload(node.ledger.sums.read_blob, delta_hash)
                has_checked_delta = True
        if _is_open(node, record):
            await node.clock.sleep(wait_s)
            wait_s = min(2 * wait_s, MAX_VERDICT_POLL_S)
    return None


def _is_open(node: Node, record: Record) -> bool:
    """Return whether the update is not in the run yet, but may still be accepted."""
    body = record.body
    records = node.ledger.records
    known = records.find_by_delta(body.delta_hash)
    is_merged = known is not None and (known.worker, known.seq) == (node.id, body.seq)
    is_rolled_back = records.manifest.body.rollback_id != body.rollback_id
    return node.role == "guest" and not (is_merged or is_rolled_back)
