"""Run spiking models without torch: the C runtime, text sampling, scoring and spike tracing."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
