"""Load text datasets: file discovery, decompression, the held-out split, data shards and batches of tokens."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
