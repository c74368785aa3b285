from . import errors
from .checkpoint import inspect
from .display.spike_figure import SpikeFigure
from .huggingface.export import export_hf
from .integrations.swarm import Swarm, attach
from .integrations.transformers import SwarmCallback
from .models.module import SpikingLM
from .run.api import create, join, open
from .run.evaluation import evaluate
from .run.generation import generate, watch
from .run.handle import Run
from .run.merging import merge, verify

__version__: str

__all__ = [
    "Run",
    "SpikeFigure",
    "SpikingLM",
    "Swarm",
    "SwarmCallback",
    "attach",
    "create",
    "errors",
    "evaluate",
    "export_hf",
    "generate",
    "inspect",
    "join",
    "merge",
    "open",
    "verify",
    "watch",
]
