from .classic import ClassicConfig
from .config import ModelConfig
from .graph import VOCAB, Graph, Population, Projection
from .init import initialise, write_start
from .layout import Layout, dense_tensors, model_from_dense, model_from_tensors, to_tensors
from .metadata import MODEL_KEY, config_from_file, model_from_file, model_metadata
from .module import ModelState, SpikingLM
from .random_init import StartSink, write_start_from
from .registry import FAMILIES, read_config
from .sparsity import SpikeMeter, spike_rates, weight_densities

__all__ = [
    "FAMILIES",
    "MODEL_KEY",
    "VOCAB",
    "ClassicConfig",
    "Graph",
    "Layout",
    "ModelConfig",
    "ModelState",
    "Population",
    "Projection",
    "SpikeMeter",
    "SpikingLM",
    "StartSink",
    "config_from_file",
    "dense_tensors",
    "initialise",
    "model_from_dense",
    "model_from_file",
    "model_from_tensors",
    "model_metadata",
    "read_config",
    "spike_rates",
    "to_tensors",
    "weight_densities",
    "write_start",
    "write_start_from",
]
