"""Building blocks of spiking neural networks: neurons and block-sparse linear layers.

Exports are loaded lazily, so that code can use the torch-free `connectivity` module without importing torch.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
