from .classic import ClassicConfig
from .config import ModelConfig
from .graph import Graph, Population, Projection
from .init import initialize, write_initial_weights
from .metadata import MODEL_KEY, build_model_metadata, config_from_file, model_from_file
from .module import ModelState, SpikingLM
from .random_init import write_pretrained_weights
from .registry import FAMILIES, parse_model_config
from .serialization import model_from_dense_tensors, model_from_flat_tensors, to_dense_tensors, to_flat_tensors
from .sparsity import SpikeMeter, compute_weight_densities, measure_spike_rates

__all__ = [
    "FAMILIES",
    "MODEL_KEY",
    "ClassicConfig",
    "Graph",
    "ModelConfig",
    "ModelState",
    "Population",
    "Projection",
    "SpikeMeter",
    "SpikingLM",
    "build_model_metadata",
    "compute_weight_densities",
    "config_from_file",
    "initialize",
    "measure_spike_rates",
    "model_from_dense_tensors",
    "model_from_file",
    "model_from_flat_tensors",
    "parse_model_config",
    "to_dense_tensors",
    "to_flat_tensors",
    "write_initial_weights",
    "write_pretrained_weights",
]
