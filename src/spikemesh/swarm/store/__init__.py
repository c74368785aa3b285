"""A node's crash-safe storage: blobs, records and key-value pairs.

The store treats all of these as opaque bytes. The node writes through `Store`, and commands read through
`read_state`, even while the node runs. `docs/design/store.md` has the invariants and the order of writes.
"""

from spikemesh.swarm.store.blobs import BlobStore, get_blob_path
from spikemesh.swarm.store.state import State, read_state, write_state
from spikemesh.swarm.store.store import Store

__all__ = ["BlobStore", "State", "Store", "get_blob_path", "read_state", "write_state"]
