"""Spiking language models: families, what their graph is made from, and all that runs, starts and stores a graph.

Names are loaded when they are asked for: describing a model and running it event by event need no torch.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
