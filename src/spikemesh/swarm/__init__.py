"""Replicates one vector of parameters between nodes. It needs no torch, and knows nothing about training or models.

Start with `node.Node`, which puts these subpackages together:
    roles: What some nodes do besides syncing: administer the run, seal updates and score the model.
    sync: Gets records and blobs from peers and buckets, and serves them.
    ledger: A node's copy of the run, in memory and on disk.

They are built on these:
    crdt: Decides which updates count, and adds them exactly.
    codec: Encodes and validates everything that nodes exchange.
    store: Saves records and blobs on disk.
    transport: Moves bytes over QUIC or through a bucket.
"""
