"""The outer optimizer, which turns the weight changes from a worker's local training into compressed updates.

Any inner optimizer and any `torch.nn.Module` can be used. Start with `OuterOptimizer`.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
