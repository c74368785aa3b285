"""Sync through a bucket (shared storage, such as S3), for nodes that cannot reach any peer directly.

docs/design/store.md is the specification. Start with `backend`, which decides when the other parts run:

- `records` exchanges the records of the tail.
- `decisions` exchanges the admin's decisions.
- `manifests` exchanges manifests and snapshots.
- `blobs` transfers the blobs that records and manifests refer to.
- `repair` answers other nodes' requests for missing or damaged objects. `needed` tells which blobs should exist.

They name objects with `layout`, reach the storage through `client`, and space out their retries with `backoff`.

Honest nodes never change the content of an object, and upload a blob before the object that refers to it. Everything
that is read passes the same checks as data from a peer. Someone who can write to the bucket can therefore delete or
hide data there, but cannot change a model.
"""
