"""A node's durable storage: content-addressed blobs, signed records, and the saved accumulator.

The store treats all of these as opaque bytes. `docs/design/store.md` lists its invariants and the order of writes that
keeps them true across a crash.
"""

from spikemesh.store.blobs import BlobStore
from spikemesh.store.store import RecordRow, SavedAccumulator, Store

__all__ = ["BlobStore", "RecordRow", "SavedAccumulator", "Store"]
