from .config import OuterConfig
from .layout import Layout
from .optimizer import OuterOptimizer, Update
from .step import OuterState, compute_contribution_weight

__all__ = ["Layout", "OuterConfig", "OuterOptimizer", "OuterState", "Update", "compute_contribution_weight"]
