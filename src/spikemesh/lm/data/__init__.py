"""Load text datasets as bytes: file discovery, decompression, the held-out split, data shards and batches."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
