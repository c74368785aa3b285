"""The outer optimizer, which turns a worker's local training progress into compressed updates.

It works with any `torch.nn.Module` and any inner optimizer. Start with `OuterOptimizer`.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
