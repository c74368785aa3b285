from . import errors
from .checkpoint import inspect, merge, unmerge, verify
from .run.api import Run, create, generate, join, open
from .run.custom_loop import TrainingContext
from .run.evaluation import evaluate

__version__: str

__all__ = [
    "Run",
    "TrainingContext",
    "create",
    "errors",
    "evaluate",
    "generate",
    "inspect",
    "join",
    "merge",
    "open",
    "unmerge",
    "verify",
]
