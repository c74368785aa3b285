"""The outer optimizer, which turns the weight changes from a worker's local training into compressed updates.

Start with `OuterOptimizer`. It works on a flat vector, such as the `ParameterVector` of a `torch.nn.Module`.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
