from . import errors
from .api import create, join, open
from .checkpoint import inspect
from .diloco.attached.swarm import Swarm, attach
from .diloco.attached.transformers import SwarmCallback
from .lm.family import Family, FamilyConfig
from .models.evaluation import evaluate
from .models.generation import generate, watch
from .models.spiking.export.export import export_hf
from .models.spiking.merging import merge, verify
from .models.spiking.model.module import SpikingLM
from .notices import Code, Notice
from .run.handle import Run
from .ui.display.spike_figure import SpikeFigure

__version__: str

__all__ = [
    "Code",
    "Family",
    "FamilyConfig",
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
