from . import errors
from .api import create, join, open, train
from .checkpoint.inspect import inspect
from .checkpoint.plan.options import MergeOptions
from .checkpoint.report import MergeReport
from .diloco.attached.swarm import Swarm, attach
from .diloco.attached.transformers import SwarmCallback
from .lm.family import Family, FamilyConfig
from .lm.tokenizer.bpe import Tokenizer
from .models.evaluation import Evaluation, evaluate
from .models.generation import generate, watch
from .models.spiking.export.export import export_hf
from .models.spiking.inference.watch import SpikeTrace
from .models.spiking.merging import merge, verify
from .models.spiking.model.module import SpikingLM
from .models.task_scores import TaskScore
from .models.tasks import TaskResults, evaluate_tasks
from .notices import Code, Notice
from .run.admin.applicants import Applicant, Applications
from .run.admin.history import LogEntry, Member, Members
from .run.admin.outcome import GuestWork, Outcome
from .run.admin.steering import RunSettings
from .run.handle import Run
from .run.monitor.statistics import ValidationPoint
from .run.restore.points import RestorePoint
from .ui.dashboard import serve_dashboard, write_report
from .ui.display.spike_figure import SpikeFigure

__version__: str

__all__ = [
    "Applicant",
    "Applications",
    "Code",
    "Evaluation",
    "Family",
    "FamilyConfig",
    "GuestWork",
    "LogEntry",
    "Member",
    "Members",
    "MergeOptions",
    "MergeReport",
    "Notice",
    "Outcome",
    "RestorePoint",
    "Run",
    "RunSettings",
    "SpikeFigure",
    "SpikeTrace",
    "SpikingLM",
    "Swarm",
    "SwarmCallback",
    "TaskResults",
    "TaskScore",
    "Tokenizer",
    "ValidationPoint",
    "attach",
    "create",
    "errors",
    "evaluate",
    "evaluate_tasks",
    "export_hf",
    "generate",
    "inspect",
    "join",
    "merge",
    "open",
    "serve_dashboard",
    "train",
    "verify",
    "watch",
    "write_report",
]
