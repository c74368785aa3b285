from .config import OuterConfig
from .layout import ParameterVector
from .optimizer import LrMultiplier, OuterOptimizer

__all__ = ["LrMultiplier", "OuterConfig", "OuterOptimizer", "ParameterVector"]
