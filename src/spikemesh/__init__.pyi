from . import errors
from .api import create, join, open
from .checkpoint import inspect
from .diloco.attached.swarm import Swarm, attach
from .diloco.attached.transformers import SwarmCallback
from .lm.evaluation import evaluate
from .lm.export.export import export_hf
from .lm.generation import generate, watch
from .lm.merging import merge, verify
from .lm.model.module import SpikingLM
from .notices import Code, Notice
from .run.handle import Run
from .ui.display.spike_figure import SpikeFigure

__version__: str

__all__ = [
    "Code",
    "Notice",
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
