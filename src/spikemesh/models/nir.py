"""A model as a graph of the Neuromorphic Intermediate Representation (Pedersen et al. 2024), for other tools and chips.

A token is one step of `dt` seconds. NIR's neurons are differential equations; stepped by forward Euler they are ours:

    NIR     tau dv/dt = (v_leak - v) + r * x,   spike if v > v_threshold, then v = v_reset
    step    v' = v + dt/tau * (v_leak - v + r * x)
    ours    v' = leak * v + x,                  spike if v' >= threshold, then v = 0

so  tau = dt / (1 - leak),  r = 1 / (1 - leak),  v_leak = v_reset = 0, and v_threshold is the largest float32 below our
threshold: for float32 potentials, "above it" is "at or above ours".

`nir_graph` says the whole model. A byte is a spike on one of 256 input lines; the embedding is a Linear node for every
input delay, a Delay node before it; a sum is several edges into one node; axonal delays are Delay nodes; the readout is
an LI node and, for the bias, an Affine one.

NIR's neurons fire once a step, so one that bursts is three of them, with one, two and three times its threshold, and a
token is two *micro-steps*. In the first the byte comes, they fire, and the logits go out. In the second nothing comes,
and the lowest one's spike drives the other two to their reset. Each micro-step keeps the square root of the leak.

`nir_core` says the spiking core in what every importer takes: Linear nodes, and LIF nodes whose neurons are all alike,
so neurons that differ are separate nodes inside the subgraph of their population. Delays lie outside: see there.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from spikemesh.errors import InvalidData, SpikemeshError, require
from spikemesh.inference.engine import sigmoid
from spikemesh.kernels import MAX_BURST
from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, VOCAB, Graph, Population, Projection
from spikemesh.models.metadata import model_metadata

Tensors = Mapping[str, npt.NDArray[Any]]
Floats = npt.NDArray[np.floating[Any]]
Nodes = dict[str, Any]
Edges = list[tuple[str, str]]

DEFAULT_DT = 1e-4
"""Seconds of one step: what NIR's importers assume unless told otherwise."""
STEP_KEY = "spikemesh.step"
OUTPUTS_KEY = "spikemesh.outputs"
MAX_CORE_NEURONS = 1 << 13


class Steps(NamedTuple):
    """A token is `per_token` steps of `dt` seconds."""

    dt: float
    per_token: int

    @classmethod
    def of(cls, graph: Graph, dt: float = DEFAULT_DT) -> Steps:
        return cls(dt, 2 if any(population.bursts for population in graph.neurons.values()) else 1)

    @property
    def token_s(self) -> float:
        return self.dt * self.per_token

    def __str__(self) -> str:
        if self.per_token == 1:
            return f"one token is dt = {self.dt} s"
        return f"one token is {self.per_token} steps of dt = {self.dt} s, with its byte and its logits in the first"


def nir_graph(config: ModelConfig, tensors: Tensors, *, dt: float = DEFAULT_DT) -> Any:
    """A `nir.NIRGraph` of the model: spikes [256] in, one line for each byte, logits [256] of the next byte out.

    Raises `InvalidData` for tensors that do not fit `config`, a leak of 1, which has no tau, or among bursts a
    threshold that is not above 0; `SpikemeshError` for parts that NIR has no nodes for.
    """
    nir, graph, steps = _nir(), config.graph, Steps.of(config.graph, dt)
    _check_words(graph)
    graph.check(tensors)
    nodes: Nodes = {"input": nir.Input(input_type={"input": np.array([VOCAB])})}
    edges: Edges = []
    sources = {STREAM: _input_currents(graph, tensors, steps, nodes, edges)}
    arriving: dict[str, str] = {}
    for part in graph.parts:
        name = node_name(part.name)
        if isinstance(part, Population):
            neurons = _bursting if part.bursts else _lif
            _add(nodes, edges, name, neurons(tensors, part.name, steps), *sources[part.current])
            arriving[part.name] = name
            if part.num_axon_delays > 1:
                arriving[part.name] = f"{name}_axons"
                _add(nodes, edges, f"{name}_axons", nir.Delay(delay=part.delays() * steps.token_s), name)
        else:
            for source, weight in _by_source(graph, part, tensors):
                one = name if len(part.sources) == 1 else f"{name}_of_{node_name(source)}"
                _add(nodes, edges, one, nir.Linear(weight=weight), arriving[source])
                sources.setdefault(part.target, []).append(one)
    if graph.readout_leak:
        tau, r = _time_constants(tensors, "readout", steps)
        _add(nodes, edges, "readout", nir.LI(tau=tau, r=r, v_leak=np.zeros(VOCAB)), *sources[READOUT])
        sources[READOUT] = ["readout"]
    bias = nir.Affine(weight=np.eye(VOCAB, dtype=np.float32), bias=tensors["readout.bias"])
    _add(nodes, edges, "logits", bias, *sources[READOUT])
    _add(nodes, edges, "output", nir.Output(output_type={"output": np.array([VOCAB])}), "logits")
    return nir.NIRGraph(nodes=nodes, edges=edges, metadata=_metadata(config, steps))


def nir_core(config: ModelConfig, tensors: Tensors, *, dt: float = DEFAULT_DT) -> Any:
    """A `nir.NIRGraph` of the spiking core: currents of a token in, the spikes of all populations out.

    In: the input currents [D]; then, for each population with axonal delays, its spikes [N] that arrive now from
    earlier tokens (0 for axons without delay, which the graph connects itself).
    Out: the spikes of every population, in the order in which they fire.

    Embedding, delays and readout are left to whoever runs it. Raises as `nir_graph`, also for bursts or a leak of 0.
    """
    nir, graph, steps = _nir(), config.graph, Steps.of(config.graph, dt)
    _check_words(graph)
    graph.check(tensors)
    if steps.per_token > 1:
        raise SpikemeshError("this model's neurons burst, which takes nodes that no core has. Take the format nir")
    num_neurons = sum(population.size for population in graph.neurons.values())
    if num_neurons > MAX_CORE_NEURONS:
        raise SpikemeshError(
            f"expected a core of at most {MAX_CORE_NEURONS} neurons, got {num_neurons}: nodes that put neurons side "
            "by side grow with the square of that. Take the format nir"
        )
    late_ones = [population for population in graph.neurons.values() if population.num_axon_delays > 1]
    num_inputs = graph.width + sum(population.size for population in late_ones)
    nodes: Nodes = {"input": nir.Input(input_type={"input": np.array([num_inputs])})}
    edges: Edges = []
    sources = {STREAM: ["input"]}
    if late_ones:
        _add(nodes, edges, "currents", nir.Linear(weight=_places(range(graph.width), num_inputs)), "input")
        sources = {STREAM: ["currents"]}
    arriving: dict[str, list[str]] = {}
    first = graph.width
    for part in graph.parts:
        name = node_name(part.name)
        if isinstance(part, Population):
            _add(nodes, edges, name, _uniform_population(tensors, part.name, steps), *sources[part.current])
            arriving[part.name] = [name]
            if part.num_axon_delays > 1:
                at_once = np.diag(part.delays() == 0).astype(np.float32)
                _add(nodes, edges, f"{name}_at_once", nir.Linear(weight=at_once), name)
                late = _places(range(first, first + part.size), num_inputs)
                _add(nodes, edges, f"{name}_late", nir.Linear(weight=late), "input")
                arriving[part.name] = [f"{name}_at_once", f"{name}_late"]
                first += part.size
        elif part.target != READOUT:
            for source, weight in _by_source(graph, part, tensors):
                one = name if len(part.sources) == 1 else f"{name}_of_{node_name(source)}"
                _add(nodes, edges, one, nir.Linear(weight=weight), *arriving[source])
                sources.setdefault(part.target, []).append(one)
    populations = {node_name(name): population.size for name, population in graph.neurons.items()}
    _join(nodes, edges, populations)
    metadata = _metadata(config, steps) | {OUTPUTS_KEY: json.dumps(populations)}
    return nir.NIRGraph(*_numbered(nodes, edges), metadata=metadata)


def _check_words(graph: Graph) -> None:
    """`SpikemeshError` for a model with parts that NIR has no nodes for."""
    parts = {
        "tables of n-grams": bool(graph.ngrams),
        "fast weights": any(population.fast_weights for population in graph.neurons.values()),
        "recall": graph.recall is not None,
    }
    unsaid = [part for part, there in parts.items() if there]
    if unsaid:
        raise SpikemeshError(
            f"NIR has no nodes for {' and '.join(unsaid)}, which this model has. Export it as safetensors, or "
            "train one without for tools and chips that read NIR: docs/models.md says how"
        )


def node_name(name: str) -> str:
    """Of a part: without dots, which importers make modules of, and none of NIR's own two names."""
    return "output_neurons" if name == "output" else name.replace(".", "_")


def _by_source(graph: Graph, projection: Projection, tensors: Tensors) -> Iterator[tuple[str, npt.NDArray[Any]]]:
    """The weights from each population that a projection reads: NIR has no node that puts neurons side by side."""
    places = np.cumsum([graph.neurons[name].size for name in projection.sources])[:-1]
    for name, weight in zip(projection.sources, np.split(tensors[projection.weight], places, axis=1), strict=True):
        yield name, np.ascontiguousarray(weight)


def _nir() -> Any:
    if sys.modules.get("nir") is None:  # asked only once: every population comes here
        require("nir", what="a NIR graph")
    import nir

    return nir


def _metadata(config: ModelConfig, steps: Steps) -> dict[str, Any]:
    step = f"{steps}; forward Euler: v += dt / tau * (v_leak - v + r * x)"
    return model_metadata(config) | {STEP_KEY: step}


def _add(nodes: Nodes, edges: Edges, name: str, node: Any, *sources: str) -> None:
    nodes[name] = node
    edges.extend((source, name) for source in sources)


def _input_currents(graph: Graph, tensors: Tensors, steps: Steps, nodes: Nodes, edges: Edges) -> list[str]:
    """One Linear node for each input delay; their sum is the currents."""
    nir, names = _nir(), []
    for k in range(graph.num_input_delays):
        last = "input"
        if k:
            _add(nodes, edges, f"delay_{k}", nir.Delay(delay=np.full(VOCAB, k * steps.token_s)), "input")
            last = f"delay_{k}"
        weight = tensors["delay_mix"][k][:, None] * tensors[graph.embedding].T
        _add(nodes, edges, f"embedding_{k}", nir.Linear(weight=np.ascontiguousarray(weight)), last)
        names.append(f"embedding_{k}")
    return names


def _time_constants(tensors: Tensors, name: str, steps: Steps) -> tuple[Floats, Floats]:
    """tau and r, in double precision: 1 - dt / tau is then a step's leak again, to the bit of its float32."""
    leak = sigmoid(tensors[f"{name}.leak_logit"]).astype(np.float64)
    if bool((leak >= 1).any()):
        raise InvalidData(f"expected leaks below 1 in {name}, got 1: a membrane that never leaks has no tau in NIR")
    lost = 1 - leak ** (1 / steps.per_token)
    return steps.dt / lost, 1 / lost


def _lif(tensors: Tensors, name: str, steps: Steps, multiple: int = 1) -> Any:
    """Neurons that fire at this `multiple` of their thresholds."""
    tau, r = _time_constants(tensors, name, steps)
    ours = tensors[f"{name}.threshold"]
    if steps.per_token > 1 and ours.min() <= 0:
        raise InvalidData(
            f"expected thresholds above 0 in {name}, got {ours.min():.3g}: in NIR such a neuron would fire between two "
            "tokens too. Runs of a few rounds leave such thresholds: train for longer, or export it as safetensors"
        )
    threshold = np.nextafter(np.float32(multiple) * ours, np.float32(-np.inf)).astype(np.float64)
    return _nir().LIF(tau=tau, r=r, v_leak=np.zeros_like(tau), v_threshold=threshold, v_reset=np.zeros_like(tau))


def _bursting(tensors: Tensors, name: str, steps: Steps) -> Any:
    """A subgraph from currents [N] to how often each neuron fires: in a token's first step, and 0 in its second."""
    nir, threshold = _nir(), tensors[f"{name}.threshold"]
    size, levels = len(threshold), [f"level_{k}" for k in range(1, MAX_BURST + 1)]
    nodes: Nodes = {"input": nir.Input(input_type={"input": np.array([size])})}
    edges: Edges = []
    _add(nodes, edges, levels[0], _lif(tensors, name, steps), "input")
    _add(nodes, edges, "has_fired", nir.Delay(delay=np.full(size, steps.dt)), levels[0])
    _add(nodes, edges, "reset", nir.Scale(scale=(MAX_BURST + 1) * threshold), "has_fired")
    for k, level in enumerate(levels[1:], 2):
        _add(nodes, edges, level, _lif(tensors, name, steps, k), "input", "reset")
    _add(nodes, edges, "without_resets", nir.Scale(scale=np.full(size, 1 - MAX_BURST, np.float32)), "has_fired")
    _add(nodes, edges, "counts", nir.Scale(scale=np.ones(size, np.float32)), *levels, "without_resets")
    _add(nodes, edges, "output", nir.Output(output_type={"output": np.array([size])}), "counts")
    return nir.NIRGraph(nodes=nodes, edges=edges)


def _uniform_population(tensors: Tensors, name: str, steps: Steps) -> Any:
    """A LIF node if all neurons are alike, else a subgraph with one node for each kind of neuron.

    Kinds gather their currents from the population's, and their spikes are put in place and added up again.
    """
    nir, whole = _nir(), _lif(tensors, name, steps)
    if bool((whole.tau <= steps.dt).any()):
        raise InvalidData(f"expected leaks above 0 in {name}, got 0: importers want tau above dt")
    kinds, kind_of = np.unique(np.stack([whole.tau, whole.v_threshold], axis=1), axis=0, return_inverse=True)
    if len(kinds) == 1:
        return whole
    size = len(whole.tau)
    nodes: Nodes = {"input": nir.Input(input_type={"input": np.array([size])})}
    edges: Edges = []
    for kind in range(len(kinds)):
        alike = np.flatnonzero(kind_of.reshape(-1) == kind)
        places = _places(alike, size)
        parts = {key: getattr(whole, key)[alike] for key in ("tau", "r", "v_leak", "v_threshold", "v_reset")}
        _add(nodes, edges, f"gather_{kind}", nir.Linear(weight=places), "input")
        _add(nodes, edges, f"neurons_{kind}", nir.LIF(**parts), f"gather_{kind}")
        _add(nodes, edges, f"scatter_{kind}", nir.Linear(weight=np.ascontiguousarray(places.T)), f"neurons_{kind}")
    everyone = [f"scatter_{kind}" for kind in range(len(kinds))]
    _add(nodes, edges, "spikes", nir.Linear(weight=np.eye(size, dtype=np.float32)), *everyone)
    _add(nodes, edges, "output", nir.Output(output_type={"output": np.array([size])}), "spikes")
    return nir.NIRGraph(nodes=nodes, edges=edges)


def _numbered(nodes: Nodes, edges: Edges) -> tuple[Nodes, Edges]:
    """The same with names whose alphabetical order is that of the graph.

    A NIR file lists its nodes by name, and nirtorch 2.6, which importers build on, fails on a subgraph that stands
    before what leads to it.
    """
    names = {name: f"n{number:03}_{name}" for number, name in enumerate(nodes)}
    named = {names[name]: node for name, node in nodes.items()}
    return named, [(names[source], names[target]) for source, target in edges]


def _places(chosen: Any, size: int) -> npt.NDArray[np.float32]:
    """Zeros and ones [chosen, size] that pick out some elements of a vector."""
    indices = np.asarray(chosen)
    places = np.zeros((len(indices), size), np.float32)
    places[np.arange(len(indices)), indices] = 1
    return places


def _join(nodes: Nodes, edges: Edges, populations: Mapping[str, int]) -> None:
    """All populations side by side as the output; importers add up what meets in a node, but not in an output."""
    nir, total, start = _nir(), sum(populations.values()), 0
    for name, size in populations.items():
        place = np.ascontiguousarray(_places(range(start, start + size), total).T)
        _add(nodes, edges, f"place_{name}", nir.Linear(weight=place), name)
        start += size
    eye = nir.Linear(weight=np.eye(total, dtype=np.float32))
    _add(nodes, edges, "spikes", eye, *(f"place_{name}" for name in populations))
    _add(nodes, edges, "output", nir.Output(output_type={"output": np.array([total])}), "spikes")
