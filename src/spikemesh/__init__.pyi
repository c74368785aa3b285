from . import errors
from .checkpoint import inspect, unmerge
from .models.module import SpikingLM
from .run.api import Run, create, generate, join, open
from .run.custom_loop import TrainingContext
from .run.evaluation import evaluate
from .run.merging import merge, verify

__version__: str

__all__ = [
    "Run",
    "SpikingLM",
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
