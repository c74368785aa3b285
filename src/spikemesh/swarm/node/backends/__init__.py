"""Sync backends, which exchange signed weight updates with other nodes.

`gossip` talks directly to peers. `bucket` reads and writes shared storage, such as a network folder or an S3 bucket.
Each backend implements `base.SyncBackend` and is independent of the others.

To support another kind of object storage, implement `bucket.client.ObjectStore` and reuse `BucketBackend`.
"""
