from .config import OuterConfig
from .layout import Layout
from .optimizer import OuterOptimizer, Update
from .step import OuterState

__all__ = ["Layout", "OuterConfig", "OuterOptimizer", "OuterState", "Update"]
