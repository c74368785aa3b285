"""Ways to others: gossip with peers, and buckets. They share a contract, `base.Way`, and know nothing of each other.

A bucket does more than that: it is a source of blobs to `node.admission` and of snapshots to `node.newcomer`. Whoever
has another place where objects lie gives it the face of `bucket_calls.Objects` and uses the bucket's way.
"""
