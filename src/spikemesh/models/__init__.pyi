from .classic import ClassicConfig
from .config import ModelConfig
from .file_format import read_model_file, write_model_file
from .graph import Graph, Population, Projection
from .init import initialize, write_initial_weights
from .metadata import MODEL_KEY, build_model_metadata
from .module import ModelState, SpikingLM
from .random_init import write_pretrained_weights
from .registry import FAMILIES, parse_model_config
from .serialization import model_from_dense_tensors, model_from_flat_tensors, to_dense_tensors, to_flat_tensors
from .sparsity import SpikeMeter, compute_weight_densities, measure_spike_rates
from .weights import ModelWeights

__all__ = [
    "FAMILIES",
    "MODEL_KEY",
    "ClassicConfig",
    "Graph",
    "ModelConfig",
    "ModelState",
    "ModelWeights",
    "Population",
    "Projection",
    "SpikeMeter",
    "SpikingLM",
    "build_model_metadata",
    "compute_weight_densities",
    "initialize",
    "measure_spike_rates",
    "model_from_dense_tensors",
    "model_from_flat_tensors",
    "parse_model_config",
    "read_model_file",
    "to_dense_tensors",
    "to_flat_tensors",
    "write_initial_weights",
    "write_model_file",
    "write_pretrained_weights",
]
