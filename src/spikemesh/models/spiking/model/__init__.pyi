from .config import ModelConfig
from .file_format import read_model_file, write_model_file
from .fused import FusedModel
from .fused_check import find_fused_problem
from .init import initialize, iter_initial_tensors
from .layout import Matrix, ModelLayout, Role
from .metadata import MODEL_KEY, build_model_metadata
from .module import ModelState, SpikingLM
from .spike_rates import measure_spike_rates, record_spike_rates
from .weights import ModelWeights

__all__ = [
    "MODEL_KEY",
    "FusedModel",
    "Matrix",
    "ModelConfig",
    "ModelLayout",
    "ModelState",
    "ModelWeights",
    "Role",
    "SpikingLM",
    "build_model_metadata",
    "find_fused_problem",
    "initialize",
    "iter_initial_tensors",
    "measure_spike_rates",
    "read_model_file",
    "record_spike_rates",
    "write_model_file",
]
