"""Local training: the inner training loop and evaluation.

Nothing here uses the network. Exports load lazily, so a config can be read before PyTorch is imported.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
