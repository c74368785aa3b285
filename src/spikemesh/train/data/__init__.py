"""Load text datasets as bytes: file discovery, decompression, the held-out split, data shards and batches."""
