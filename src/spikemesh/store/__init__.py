"""A node's durable storage for weight updates.

It holds *blobs* (large files named by their hash, such as the updates), *records* (signed statements that add an update
to the model or remove one) and the *accumulator* (the exact sum of the updates).

The store treats all of these as opaque bytes. `docs/design/store.md` lists the store's invariants, and explains how the
order of writes preserves those invariants in a crash.
"""

from spikemesh.store.blobs import BlobStore
from spikemesh.store.store import RecordRow, SavedAccumulator, Store

__all__ = ["BlobStore", "RecordRow", "SavedAccumulator", "Store"]
