from .config import OuterConfig
from .layout import ParameterVector
from .optimizer import OuterOptimizer

__all__ = ["OuterConfig", "OuterOptimizer", "ParameterVector"]
