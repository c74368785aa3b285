"""A node of a training run: it keeps a replica of the run's records in sync with its peers.

Start with `Node`, which wires the parts together, and `Volunteer`, which trains on top of a node. This package does not
import torch. Its exports load lazily, so that reading a node's statistics does not import the networking code.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
