from .config import ModelConfig, parse_model_config
from .file_format import read_model_file, write_model_file
from .graph import Graph, Population, Projection
from .init import initialize, write_initial_weights
from .metadata import MODEL_KEY, build_model_metadata
from .module import ModelState, SpikingLM
from .random_init import write_pretrained_weights
from .spike_rates import SpikeMeter, measure_spike_rates
from .weights import ModelWeights

__all__ = [
    "MODEL_KEY",
    "Graph",
    "ModelConfig",
    "ModelState",
    "ModelWeights",
    "Population",
    "Projection",
    "SpikeMeter",
    "SpikingLM",
    "build_model_metadata",
    "initialize",
    "measure_spike_rates",
    "parse_model_config",
    "read_model_file",
    "write_initial_weights",
    "write_model_file",
    "write_pretrained_weights",
]
