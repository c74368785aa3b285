from .config import OuterConfig
from .layout import Layout
from .optimizer import OuterOptimizer, Update

__all__ = ["Layout", "OuterConfig", "OuterOptimizer", "Update"]
