"""A node's crash-safe storage: files named by their hash (*blobs*), signed updates (*records*) and key-value pairs.

The store treats all of these as opaque bytes. The node writes through `Store`, and commands read through
`open_store_view`, even while the node runs. `docs/design/store.md` has the invariants and the order of writes.
"""

from spikemesh.swarm.store.blobs import BlobStore, get_blob_path
from spikemesh.swarm.store.store import Store
from spikemesh.swarm.store.view import StoreView, open_store_view

__all__ = ["BlobStore", "Store", "StoreView", "get_blob_path", "open_store_view"]
