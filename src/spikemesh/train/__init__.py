"""Training at the edge: text, the inner loop, what an author publishes, held-out loss. No network.

Names load when they are asked for: text is looked at before torch is there.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
