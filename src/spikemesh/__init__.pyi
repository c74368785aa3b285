from . import errors
from .checkpoint import inspect, merge, unmerge, verify
from .run.api import Run, create, generate, join, open
from .run.attach import Attached

__version__: str

__all__ = ["Attached", "Run", "create", "errors", "generate", "inspect", "join", "merge", "open", "unmerge", "verify"]
