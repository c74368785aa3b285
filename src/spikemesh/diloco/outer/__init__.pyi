from .config import OuterConfig
from .layout import ParameterVector
from .optimizer import OuterOptimizer, Update

__all__ = ["OuterConfig", "OuterOptimizer", "ParameterVector", "Update"]
