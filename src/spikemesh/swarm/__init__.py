"""Replicates one vector of parameters between nodes. It needs no torch, and knows nothing about the model.

Subpackages:
    node: Keeps one replica in sync with its peers, using the other four.
    crdt: Decides which updates count, and adds them exactly.
    codec: Encodes and validates everything that nodes exchange.
    store: Saves records and blobs on disk.
    transport: Moves bytes over QUIC or through a bucket.
"""
