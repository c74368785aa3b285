"""What spiking models are made of: neurons, masked layers, delays, plasticity. No network, no files.

Names are loaded when they are asked for: how synapses lie is asked by many who need no torch.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
