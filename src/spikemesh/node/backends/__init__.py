"""Sync backends, which exchange records with other nodes: gossip with peers, and shared buckets.

Each backend implements `base.SyncBackend` and is independent of the others. The bucket backend also supplies blobs to
`node.admission` and snapshots to `node.catch_up`. To support another kind of object storage, implement
`bucket_client.ObjectStore` and reuse `bucket.BucketBackend`.
"""
