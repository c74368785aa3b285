"""Run trained models without torch: an event-driven engine, text sampling and scoring."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
