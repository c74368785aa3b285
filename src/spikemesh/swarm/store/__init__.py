"""A node's durable storage for weight updates.

It holds blobs, records and a few key-value pairs.

The store treats all of these as opaque bytes. `docs/design/store.md` lists the store's invariants, and explains how the
order of writes preserves those invariants in a crash.
"""

from spikemesh.swarm.store.blobs import BlobStore, get_blob_path
from spikemesh.swarm.store.store import Store
from spikemesh.swarm.store.view import StoreView, open_store_view

__all__ = ["BlobStore", "Store", "StoreView", "get_blob_path", "open_store_view"]
