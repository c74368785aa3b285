"""A volunteer's node: gossip, anti-entropy, admission, identity, statistics. It runs without torch.

Names load when they are asked for: who reads what a node says of itself needs none of the rest.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
