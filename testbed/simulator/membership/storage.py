"""Check what a node keeps on disk, and what it has derived from its history, against a full reading of that history."""

from __future__ import annotations

from collections import Counter

from spikemesh.swarm.ledger.ledger import Ledger
from testbed.simulator.history import expect
from testbed.simulator.membership.oracle import View


def check_blobs(ledger: Ledger) -> None:
    """Check that a node has each blob that it needs, only deltas of its log besides, and no more than its budget."""
    view = View.copy(ledger.replica)
    stored = set(ledger.store.blobs.hashes())
    needed = _list_needed(ledger, view)
    expect(needed <= stored, f"a node lacks {len(needed - stored)} blobs that it needs")

    delta_sizes = {record.body.delta_hash: record.body.delta_bytes for record in view.log}
    strays = stored - needed - delta_sizes.keys() - set(ledger.staging.list_blobs())
    expect(not strays, f"a node keeps {len(strays)} blobs that nothing refers to")
    num_bytes = sum(size for digest, size in delta_sizes.items() if digest in stored)
    expect(num_bytes <= ledger.budget_bytes, f"a node keeps {num_bytes} bytes of deltas, which exceeds its budget")

    sealed = [record for record in view.log if record.id in view.counting and record not in view.tail]
    reversible = sealed[::-1][: ledger.archive.num_reversible]
    is_reversible = all(record.body.delta_hash in stored for record in reversible)
    expect(is_reversible, "a node lacks the delta of an update that it claims to be able to undo")


def _list_needed(ledger: Ledger, view: View) -> set[bytes]:
    return {*ledger.manifest.signed.blobs, *(record.body.delta_hash for record in view.tail)}


def check_index_and_tallies(ledger: Ledger) -> None:
    view = View.copy(ledger.replica)
    history = ledger.manifest.history
    for position, record in enumerate(history):
        expect(position in history.find_id(record.id), "the index lacks an update")
        expect(position in history.find_delta(record.body.delta_hash), "the index lacks a delta")

    counts = Counter(key for record in view.log if record.id in view.counting for key in record.body.counts)
    expect(ledger.records.counts == counts, "the tallies differ from the history")
    pages = (history.get_page(number) for number in range(len(ledger.manifest.body.pages)))
    sizes = ({record.body.delta_hash: record.body.delta_bytes for record in page} for page in pages)
    page_bytes = tuple(sum(page.values()) for page in sizes)
    expect(ledger.manifest.tallies.page_delta_bytes == page_bytes, "the sizes of the pages' deltas are wrong")
