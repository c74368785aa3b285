"""Spiking language models: configs, the layout that describes a model, its torch module and its initialization.

Exports are loaded lazily, so that describing a model or running it with the C runtime does not import torch.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
