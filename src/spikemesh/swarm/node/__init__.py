"""A node of a training run. It exchanges signed weight updates with its peers and merges them into its own model.

Start with `Node`, which syncs with peers, and `Worker`, which serves a training loop. This package does not import
torch. Its exports load lazily, so that reading a node's statistics does not import the networking code.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
