"""Export a model to the Neuromorphic Intermediate Representation (NIR), a file format for spiking network simulators.

NIR is described by Pedersen et al. 2024. An *importer* is a library that loads a NIR file into a simulator.

A spikemesh model is a `Graph` of *populations* (layers of spiking neurons) and *projections* (weight matrices). Its
last layer, the *readout*, consists of non-spiking neurons that produce the logits.

NIR defines neurons by differential equations. One forward Euler step of `dt` seconds reproduces spikemesh's update:

    NIR         tau dv/dt = (v_leak - v) + r * x;   spike if v > v_threshold, then v = v_reset
    Euler step  v' = v + dt/tau * (v_leak - v + r * x)
    spikemesh   v' = beta * v + x;                  spike if v' >= threshold, then v = 0

The last two updates agree for tau = dt / (1 - beta), r = 1 / (1 - beta) and v_leak = v_reset = 0. `v_threshold` is the
largest float32 below `threshold`, which makes > equivalent to >= for float32 potentials.

`to_nir_graph` exports the whole model. A byte is a spike on one of 256 input lines. The model's input is a causal
convolution over byte embeddings, and each tap of it becomes a Delay node followed by a Linear node. Axonal delays,
which hold back spikes for a few tokens, also become Delay nodes. The readout becomes a leaky integrator (LI) node
followed by an Affine node for the bias. Several edges into one node are summed.

A *bursting* neuron emits up to three spikes per token, but a NIR neuron fires at most once per step. A bursting neuron
therefore becomes three NIR neurons with 1, 2 and 3 times its threshold. All three must reset when any of them fires, so
a token takes two steps, each with a decay of sqrt(beta). In the first step the byte arrives, the neurons fire and the
logits are read. In the second step, the spike of the lowest-threshold neuron forces the other two to reset.

`to_nir_core` exports only the spiking layers, in a subset of NIR that SpikingJelly and snnTorch support. The subset has
Linear nodes, and LIF nodes in which all neurons have the same parameters. A population whose neurons differ becomes a
subgraph with one LIF node per distinct set of parameters.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData, SpikemeshError, require_extras
from spikemesh.kernels import MAX_BURST
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, VOCAB_SIZE, Graph, Population, Projection, sigmoid
from spikemesh.models.metadata import build_model_metadata

Tensors = Mapping[str, npt.NDArray[Any]]
Floats = npt.NDArray[np.floating[Any]]
Nodes = dict[str, Any]
Edges = list[tuple[str, str]]

DEFAULT_DT = 1e-4
"""Step length in seconds that NIR importers assume by default."""
STEP_KEY = "spikemesh.step"
OUTPUTS_KEY = "spikemesh.outputs"
MAX_CORE_NEURONS = 1 << 13


class Timing(NamedTuple):
    """The simulation timing: one token takes `steps_per_token` steps of `dt` seconds."""

    dt: float
    steps_per_token: int

    @classmethod
    def from_graph(cls, graph: Graph, dt: float = DEFAULT_DT) -> Timing:
        return cls(dt, 2 if any(population.bursts for population in graph.populations.values()) else 1)

    @property
    def token_s(self) -> float:
        """The duration of one token in seconds."""
        return self.dt * self.steps_per_token

    def __str__(self) -> str:
        if self.steps_per_token == 1:
            return f"one token is dt = {self.dt} s"
        return (
            f"one token is {self.steps_per_token} steps of dt = {self.dt} s; its byte and logits are in the first step"
        )


def to_nir_graph(config: ModelConfig, tensors: Tensors, *, dt: float = DEFAULT_DT) -> Any:
    """Convert a model to a `nir.NIRGraph` from a one-hot byte [256] to the logits [256] of the next byte.

    Args:
        tensors: The dense tensors of a model file.
        dt: Step length in seconds.

    Raises:
        InvalidData: The tensors do not match `config`, a neuron has beta = 1, or a bursting neuron's threshold is not
            positive.
        SpikemeshError: The model has n-gram embeddings, a fast-weight memory (`snn.fast_weights`) or a copy head
            (`snn.copy_head`). NIR cannot express these parts.
    """
    nir, graph, timing = _import_nir(), config.graph, Timing.from_graph(config.graph, dt)
    _check_supported(graph)
    graph.validate_tensors(tensors)
    nodes: Nodes = {"input": nir.Input(input_type={"input": np.array([VOCAB_SIZE])})}
    edges: Edges = []
    sources = {STREAM: _add_embedding(graph, tensors, timing, nodes, edges)}
    outputs: dict[str, str] = {}
    for part in graph.parts:
        name = to_node_name(part.name)
        if isinstance(part, Population):
            make_neurons = _make_burst_subgraph if part.bursts else _make_lif
            _add_node(nodes, edges, name, make_neurons(tensors, part.name, timing), *sources[part.current])
            outputs[part.name] = name
            if part.num_axon_delays > 1:
                outputs[part.name] = f"{name}_axons"
                _add_node(nodes, edges, f"{name}_axons", nir.Delay(delay=part.delays() * timing.token_s), name)
        else:
            for source, weight in _split_by_source(graph, part, tensors):
                node_id = name if len(part.sources) == 1 else f"{name}_of_{to_node_name(source)}"
                _add_node(nodes, edges, node_id, nir.Linear(weight=weight), outputs[source])
                sources.setdefault(part.target, []).append(node_id)
    if graph.readout_beta:
        tau, r = _compute_time_constants(tensors, "readout", timing)
        _add_node(nodes, edges, "readout", nir.LI(tau=tau, r=r, v_leak=np.zeros(VOCAB_SIZE)), *sources[READOUT])
        sources[READOUT] = ["readout"]
    bias = nir.Affine(weight=np.eye(VOCAB_SIZE, dtype=np.float32), bias=tensors["readout.bias"])
    _add_node(nodes, edges, "logits", bias, *sources[READOUT])
    _add_node(nodes, edges, "output", nir.Output(output_type={"output": np.array([VOCAB_SIZE])}), "logits")
    return nir.NIRGraph(nodes=nodes, edges=edges, metadata=_build_metadata(config, timing))


def to_nir_core(config: ModelConfig, tensors: Tensors, *, dt: float = DEFAULT_DT) -> Any:
    """Convert the spiking layers of a model to a `nir.NIRGraph`. The caller runs the embedding, delays and readout.

    The graph's output is the spikes of all populations, concatenated in execution order. Its input is one vector that
    concatenates:

    1. The embedded bytes [d_model], with the input convolution already applied.
    2. For each population with axonal delays, one value per neuron. If a neuron has a delay of k tokens, pass that
       neuron's spike from the graph's output k tokens ago. If k is 0, pass 0: the graph forwards such spikes itself.

    Raises:
        InvalidData: The tensors do not match `config`, or a neuron has beta = 0 or beta = 1.
        SpikemeshError: The model has bursts, more than `MAX_CORE_NEURONS` neurons, or parts that NIR cannot express.
    """
    nir, graph, timing = _import_nir(), config.graph, Timing.from_graph(config.graph, dt)
    _check_supported(graph)
    graph.validate_tensors(tensors)
    if timing.steps_per_token > 1:
        raise SpikemeshError("the nir-core format cannot express this model's bursting neurons. Use the nir format")
    num_neurons = sum(population.size for population in graph.populations.values())
    if num_neurons > MAX_CORE_NEURONS:
        raise SpikemeshError(
            f"the nir-core format supports at most {MAX_CORE_NEURONS} neurons, because the file size grows "
            f"quadratically with their number. This model has {num_neurons} neurons. Use the nir format"
        )
    delayed_populations = [population for population in graph.populations.values() if population.num_axon_delays > 1]
    num_inputs = graph.d_model + sum(population.size for population in delayed_populations)
    nodes: Nodes = {"input": nir.Input(input_type={"input": np.array([num_inputs])})}
    edges: Edges = []
    sources = {STREAM: ["input"]}
    if delayed_populations:
        selection = _make_selection_matrix(range(graph.d_model), num_inputs)
        _add_node(nodes, edges, "currents", nir.Linear(weight=selection), "input")
        sources = {STREAM: ["currents"]}
    outputs: dict[str, list[str]] = {}
    input_offset = graph.d_model
    for part in graph.parts:
        name = to_node_name(part.name)
        if isinstance(part, Population):
            _add_node(nodes, edges, name, _make_uniform_population(tensors, part.name, timing), *sources[part.current])
            outputs[part.name] = [name]
            if part.num_axon_delays > 1:
                undelayed = np.diag(part.delays() == 0).astype(np.float32)
                _add_node(nodes, edges, f"{name}_at_once", nir.Linear(weight=undelayed), name)
                delayed = _make_selection_matrix(range(input_offset, input_offset + part.size), num_inputs)
                _add_node(nodes, edges, f"{name}_late", nir.Linear(weight=delayed), "input")
                outputs[part.name] = [f"{name}_at_once", f"{name}_late"]
                input_offset += part.size
        elif part.target != READOUT:
            for source, weight in _split_by_source(graph, part, tensors):
                node_id = name if len(part.sources) == 1 else f"{name}_of_{to_node_name(source)}"
                _add_node(nodes, edges, node_id, nir.Linear(weight=weight), *outputs[source])
                sources.setdefault(part.target, []).append(node_id)
    populations = {to_node_name(name): population.size for name, population in graph.populations.items()}
    _add_output(nodes, edges, populations)
    metadata = _build_metadata(config, timing) | {OUTPUTS_KEY: json.dumps(populations)}
    return nir.NIRGraph(*_number_nodes(nodes, edges), metadata=metadata)


def _check_supported(graph: Graph) -> None:
    """Raise `SpikemeshError` if the model has parts that NIR cannot express."""
    parts = {
        "n-gram tables": bool(graph.ngrams),
        "fast weights": any(population.fast_weights for population in graph.populations.values()),
        "a copy head": graph.copy_head is not None,
    }
    unsupported = [part for part, present in parts.items() if present]
    if unsupported:
        raise SpikemeshError(
            f"this model has parts which NIR cannot express: {', '.join(unsupported)}. Export it as safetensors, or "
            "train a model without these parts, as `spikemesh init --preset classic-nano` creates"
        )


def to_node_name(name: str) -> str:
    """Convert a part's name to a node name. Importers treat dots as module paths, and NIR reserves "output"."""
    return "output_neurons" if name == "output" else name.replace(".", "_")


def _split_by_source(graph: Graph, projection: Projection, tensors: Tensors) -> Iterator[tuple[str, npt.NDArray[Any]]]:
    """Split a projection's weight matrix by source population, because NIR has no concatenation node."""
    boundaries = np.cumsum([graph.populations[name].size for name in projection.sources])[:-1]
    for name, weight in zip(
        projection.sources, np.split(tensors[projection.weight_name], boundaries, axis=1), strict=True
    ):
        yield name, np.ascontiguousarray(weight)


def _import_nir() -> Any:
    if sys.modules.get("nir") is None:  # this function is called often, so skip the check once `nir` is imported
        require_extras("nir", what="a NIR graph")
    import nir

    return nir


def _build_metadata(config: ModelConfig, timing: Timing) -> dict[str, Any]:
    step = f"{timing}; forward Euler: v += dt / tau * (v_leak - v + r * x)"
    return build_model_metadata(config) | {STEP_KEY: step}


def _add_node(nodes: Nodes, edges: Edges, name: str, node: Any, *sources: str) -> None:
    nodes[name] = node
    edges.extend((source, name) for source in sources)


def _add_embedding(graph: Graph, tensors: Tensors, timing: Timing, nodes: Nodes, edges: Edges) -> list[str]:
    """Add one Linear node per tap of the input convolution, and return their names."""
    nir, names = _import_nir(), []
    for k in range(graph.conv_size):
        tap_input = "input"
        if k:
            _add_node(nodes, edges, f"delay_{k}", nir.Delay(delay=np.full(VOCAB_SIZE, k * timing.token_s)), "input")
            tap_input = f"delay_{k}"
        weight = tensors["delay_mix"][k][:, None] * tensors[graph.embedding_name].T
        _add_node(nodes, edges, f"embedding_{k}", nir.Linear(weight=np.ascontiguousarray(weight)), tap_input)
        names.append(f"embedding_{k}")
    return names


def _compute_time_constants(tensors: Tensors, name: str, timing: Timing) -> tuple[Floats, Floats]:
    """Return tau and r in float64, so that 1 - dt / tau reproduces the float32 decay of a step exactly."""
    beta = sigmoid(tensors[f"{name}.leak_logit"]).astype(np.float64)
    if bool((beta >= 1).any()):
        raise InvalidData(f"{name} has a neuron with beta = 1. NIR needs beta below 1 to get a finite time constant")
    leak_per_step = 1 - beta ** (1 / timing.steps_per_token)
    return timing.dt / leak_per_step, 1 / leak_per_step


def _make_lif(tensors: Tensors, name: str, timing: Timing, multiple: int = 1) -> Any:
    """Build a LIF node whose thresholds are `multiple` times those of the population `name`."""
    tau, r = _compute_time_constants(tensors, name, timing)
    trained_threshold = tensors[f"{name}.threshold"]
    if timing.steps_per_token > 1 and trained_threshold.min() <= 0:
        raise InvalidData(
            f"expected thresholds above 0 in {name}, got {trained_threshold.min():.3g}. In NIR, a neuron with this "
            "threshold would also fire between tokens. This can happen after a very short run: train for longer, or "
            "export as safetensors"
        )
    threshold = np.nextafter(np.float32(multiple) * trained_threshold, np.float32(-np.inf)).astype(np.float64)
    return _import_nir().LIF(tau=tau, r=r, v_leak=np.zeros_like(tau), v_threshold=threshold, v_reset=np.zeros_like(tau))


def _make_burst_subgraph(tensors: Tensors, name: str, timing: Timing) -> Any:
    """Build the subgraph of a bursting population, which maps each neuron's input to its spike count.

    In a token's second step, the node `reset` forces the two higher-threshold neurons to fire, which resets them. The
    node `without_resets` subtracts these two forced spikes, so the count in the second step is 0.
    """
    nir, threshold = _import_nir(), tensors[f"{name}.threshold"]
    size, levels = len(threshold), [f"level_{k}" for k in range(1, MAX_BURST + 1)]
    nodes: Nodes = {"input": nir.Input(input_type={"input": np.array([size])})}
    edges: Edges = []
    _add_node(nodes, edges, levels[0], _make_lif(tensors, name, timing), "input")
    _add_node(nodes, edges, "has_fired", nir.Delay(delay=np.full(size, timing.dt)), levels[0])
    _add_node(nodes, edges, "reset", nir.Scale(scale=(MAX_BURST + 1) * threshold), "has_fired")
    for k, level in enumerate(levels[1:], 2):
        _add_node(nodes, edges, level, _make_lif(tensors, name, timing, k), "input", "reset")
    _add_node(nodes, edges, "without_resets", nir.Scale(scale=np.full(size, 1 - MAX_BURST, np.float32)), "has_fired")
    _add_node(nodes, edges, "counts", nir.Scale(scale=np.ones(size, np.float32)), *levels, "without_resets")
    _add_node(nodes, edges, "output", nir.Output(output_type={"output": np.array([size])}), "counts")
    return nir.NIRGraph(nodes=nodes, edges=edges)


def _make_uniform_population(tensors: Tensors, name: str, timing: Timing) -> Any:
    """Build one LIF node if all neurons have the same parameters, and otherwise a subgraph.

    The subgraph has one LIF node per group of neurons with equal parameters. Matrices of zeros and ones gather each
    group's inputs and scatter its spikes back to the original order.
    """
    nir, lif = _import_nir(), _make_lif(tensors, name, timing)
    if bool((lif.tau <= timing.dt).any()):
        raise InvalidData(f"{name} has a neuron with beta = 0. Importers need beta above 0, so that tau exceeds dt")
    groups, group_ids = np.unique(np.stack([lif.tau, lif.v_threshold], axis=1), axis=0, return_inverse=True)
    if len(groups) == 1:
        return lif
    size = len(lif.tau)
    nodes: Nodes = {"input": nir.Input(input_type={"input": np.array([size])})}
    edges: Edges = []
    for group in range(len(groups)):
        members = np.flatnonzero(group_ids.reshape(-1) == group)
        selection = _make_selection_matrix(members, size)
        parts = {key: getattr(lif, key)[members] for key in ("tau", "r", "v_leak", "v_threshold", "v_reset")}
        _add_node(nodes, edges, f"gather_{group}", nir.Linear(weight=selection), "input")
        _add_node(nodes, edges, f"neurons_{group}", nir.LIF(**parts), f"gather_{group}")
        scatter = np.ascontiguousarray(selection.T)
        _add_node(nodes, edges, f"scatter_{group}", nir.Linear(weight=scatter), f"neurons_{group}")
    scatter_nodes = [f"scatter_{group}" for group in range(len(groups))]
    _add_node(nodes, edges, "spikes", nir.Linear(weight=np.eye(size, dtype=np.float32)), *scatter_nodes)
    _add_node(nodes, edges, "output", nir.Output(output_type={"output": np.array([size])}), "spikes")
    return nir.NIRGraph(nodes=nodes, edges=edges)


def _number_nodes(nodes: Nodes, edges: Edges) -> tuple[Nodes, Edges]:
    """Prefix the node names with numbers, so that alphabetical order is execution order.

    A NIR file sorts nodes by name. Importers rely on nirtorch 2.6, which fails if a subgraph is listed before the nodes
    that feed it.
    """
    names = {name: f"n{number:03}_{name}" for number, name in enumerate(nodes)}
    named = {names[name]: node for name, node in nodes.items()}
    return named, [(names[source], names[target]) for source, target in edges]


def _make_selection_matrix(selected: Any, size: int) -> npt.NDArray[np.float32]:
    """Return the 0/1 matrix [len(selected), size] that picks the `selected` elements of a vector."""
    indices = np.asarray(selected)
    matrix = np.zeros((len(indices), size), np.float32)
    matrix[np.arange(len(indices)), indices] = 1
    return matrix


def _add_output(nodes: Nodes, edges: Edges, populations: Mapping[str, int]) -> None:
    """Add an Output node with the concatenated spikes of all populations.

    Each population's spikes are padded with zeros to the width of the output, and the padded vectors are summed.
    Importers do not sum the edges into an Output node, so an identity Linear node before the Output node takes the sum.
    """
    nir, total, start = _import_nir(), sum(populations.values()), 0
    for name, size in populations.items():
        scatter = np.ascontiguousarray(_make_selection_matrix(range(start, start + size), total).T)
        _add_node(nodes, edges, f"place_{name}", nir.Linear(weight=scatter), name)
        start += size
    eye = nir.Linear(weight=np.eye(total, dtype=np.float32))
    _add_node(nodes, edges, "spikes", eye, *(f"place_{name}" for name in populations))
    _add_node(nodes, edges, "output", nir.Output(output_type={"output": np.array([total])}), "spikes")
