"""A node's copy of the run: its records, its merged weights and the blobs that they need. It never uses the network.

Start with `ledger.Ledger`, which uses the rest:
    sums, buffers: Compute the merged weights and the shared buffers from stored blobs.
    chunks: Keeps large accumulators on disk.
    saved: Decodes what the state file holds.
    archive, pending_manifest: Decide which blobs must be kept.
    pins: Checks the sum of each new manifest, and says when to keep the old model.
    recent_replicas: Remembers the last few states, for comparisons with peers.
    store_protocol: What a ledger needs from its storage.
"""
