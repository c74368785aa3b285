from .optimizer import OuterOptimizer, Update
from .step import OuterState, contribution_weight

__all__ = ["OuterOptimizer", "OuterState", "Update", "contribution_weight"]
