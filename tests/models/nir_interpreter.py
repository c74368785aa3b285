"""An independent NIR interpreter. It applies forward Euler to NIR's equations, with float32 potentials."""

from __future__ import annotations

from graphlib import TopologicalSorter
from typing import Any

import nir
import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float32]


class Interpreter:
    def __init__(self, graph: nir.NIRGraph, dt: float) -> None:
        self._graph, self._dt = graph, dt
        self._sources: dict[str, list[str]] = {name: [] for name in graph.nodes}
        for source, target in graph.edges:
            self._sources[target].append(source)
        self._order = list(TopologicalSorter(self._sources).static_order())
        self._memory: dict[str, Any] = {}

    def step(self, x: Floats, node_outputs: dict[str, Floats] | None = None) -> Floats:
        """Advance by `dt` and return the graph's output. `node_outputs` is filled with the output of each node."""
        outputs: dict[str, Floats] = {} if node_outputs is None else node_outputs
        for name in self._order:
            sources = [outputs[source] for source in self._sources[name]]
            outputs[name] = self._node(
                name, self._graph.nodes[name], x if not sources else sum(sources[1:], sources[0])
            )
        return outputs[next(name for name, node in self._graph.nodes.items() if isinstance(node, nir.Output))]

    def _node(self, name: str, node: Any, x: Floats) -> Floats:
        match node:
            case nir.Input() | nir.Output():
                return x
            case nir.Linear():
                return np.asarray(node.weight @ x, np.float32)
            case nir.Scale():
                return np.asarray(node.scale * x, np.float32)
            case nir.Affine():
                return np.asarray(node.weight @ x + node.bias, np.float32)
            case nir.NIRGraph():
                return self._memory.setdefault(name, Interpreter(node, self._dt)).step(x)
            case nir.Delay():
                return self._delayed(name, np.rint(np.asarray(node.delay) / self._dt).astype(int), x)
            case nir.LI():
                return self._membrane(name, node, x)
            case nir.LIF():
                v = self._membrane(name, node, x)
                spikes = v > node.v_threshold.astype(np.float32)
                self._memory[name] = np.where(spikes, node.v_reset, v).astype(np.float32)
                return spikes.astype(np.float32)
        raise TypeError(f"unsupported node type {type(node).__name__}")

    def _membrane(self, name: str, node: Any, x: Floats) -> Floats:
        step_fraction = self._dt / node.tau
        decay, input_gain = (1 - step_fraction).astype(np.float32), (step_fraction * node.r).astype(np.float32)
        v = self._memory.get(name, np.zeros(len(x), np.float32))
        v = decay * v + input_gain * x + (step_fraction * node.v_leak).astype(np.float32)
        self._memory[name] = v
        return np.asarray(v, np.float32)

    def _delayed(self, name: str, steps: npt.NDArray[np.int64], x: Floats) -> Floats:
        history = self._memory.setdefault(name, [np.zeros_like(x)] * int(steps.max(initial=0)))
        history.append(x)
        delayed = np.array([history[-1 - step][n] for n, step in enumerate(steps)], np.float32)
        del history[0]
        return delayed
