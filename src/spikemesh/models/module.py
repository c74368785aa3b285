"""The torch module of any graph: a byte-level language model of spiking neurons, with time on the token axis.

Tokens mix only through what neurons carry along, membrane leaks and short axonal delays, and where a model recalls also
through a comparison with the last bytes. So causality holds by construction, and a text in progress has a state of
fixed size. Every weight matrix reads spikes.

Shapes: B batch, L token, D width of the stream, N neurons of a population. Inside, tensors are [L, B, .], lying as
`memory` says: feature-major where compiled kernels multiply by synapses, time-major elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, VOCAB, Graph, Population
from spikemesh.snn import (
    LIF,
    AnyLinear,
    AxonDelay,
    LeakyReadout,
    MaskedLinear,
    Readers,
    SparseLinear,
    Spikes,
    balanced_mask,
)
from spikemesh.snn.compiled import InputCurrents, has_kernels
from spikemesh.snn.copy_head import Recall
from spikemesh.snn.fast_weights import fast_weights, initial_state
from spikemesh.snn.memory_format import time_major


@dataclass(frozen=True)
class ModelState:
    """All that generation remembers: potentials and the last few tokens and spikes. Its size does not grow."""

    last_tokens: Tensor
    potentials: Mapping[str, Tensor]
    """[B, N] of each population and of the readout."""
    sent: Mapping[str, Tensor]
    """Spikes on their way, of populations whose axons are late."""
    fast_weights: Mapping[str, Tensor]
    """What the text wrote, of populations that hear it; see `fast_weights`."""
    num_written: int = 0
    """So many of the last tokens, those that come next included, are the model's own; see `Recall`."""

    def rested(self, rows: Tensor) -> ModelState:
        """With these `rows` [B], bool, at rest again: they have seen no token."""

        def at_rest(values: Tensor, batch_axis: int, rest: int = 0) -> Tensor:
            return values.masked_fill(rows.view(-1, *[1] * (values.ndim - batch_axis - 1)), rest)

        return ModelState(
            at_rest(self.last_tokens, 1, -1),
            {name: at_rest(values, 0) for name, values in self.potentials.items()},
            {name: at_rest(values, 1) for name, values in self.sent.items()},
            {name: at_rest(values, 0) for name, values in self.fast_weights.items()},
        )

    def detached(self) -> ModelState:
        """Without what a gradient would need: here back-propagation ends."""
        return ModelState(
            self.last_tokens,
            {name: values.detach() for name, values in self.potentials.items()},
            {name: values.detach() for name, values in self.sent.items()},
            {name: values.detach() for name, values in self.fast_weights.items()},
        )


MaskSource = Callable[[str, int, int], npt.NDArray[np.bool_]]
"""(name of a weight, its rows, its columns) -> its mask."""


def random_masks(graph: Graph) -> MaskSource:
    """Balanced masks by the graph's seed: the masks of a new run."""
    return lambda name, rows, columns: balanced_mask(
        rows, columns, graph.fan_ins[name], seed=graph.mask_seed, name=name
    )


class SpikingLM(nn.Module):
    """`forward(tokens [B, L], state) -> (logits [B, L, 256], state)`. Weights are zero until `init` sets them.

    `sparse` keeps nothing but synapses, which is fast with compiled kernels on a CPU; otherwise weights are dense and
    masked. Both are the same model: names, coordinates (`layout`) and results, up to the rounding of sums.

    On a GPU use dense weights; under `torch.autocast` products are then of half precision, and every potential, the
    stream of currents and the logits stay float32.
    """

    def __init__(self, config: ModelConfig, *, sparse: bool = False, masks: MaskSource | None = None) -> None:
        super().__init__()
        self.config, self.graph = config, config.graph
        mask_of = random_masks(self.graph) if masks is None else masks
        kind = SparseLinear if sparse else MaskedLinear
        self.embedding: nn.Parameter | AnyLinear
        if self.graph.embedding_fan_out is None:
            self.embedding = nn.Parameter(torch.zeros(VOCAB, self.graph.width))
        else:
            self.embedding = kind(mask_of(self.graph.embedding, VOCAB, self.graph.width))
        self.delay_mix = nn.Parameter(torch.zeros(self.graph.num_input_delays, self.graph.width))
        self._read = {name for projection in self.graph.projections.values() for name in projection.sources}
        self._readers: dict[tuple[str, ...], Readers] = {}
        self._axons: dict[str, AxonDelay] = {}
        for part in self.graph.parts:
            if isinstance(part, Population):
                self._set(part.name, LIF(part.size, leak=part.leak, sharpness=part.sharpness, bursts=part.bursts))
                if part.num_axon_delays > 1:
                    self._axons[part.name] = AxonDelay(part.size, num_delays=part.num_axon_delays)
            else:
                self._set(part.name, kind(mask_of(part.weight, *self.graph.shape(part))))
        self.readout = LeakyReadout(VOCAB, leak=self.graph.readout_leak)
        for table in self.graph.ngrams:
            self._set(table.name, nn.Parameter(torch.zeros(table.num_rows, table.width)))
        if self.graph.recall is not None:
            self.recall = Recall(self.graph.recall.longest)

    def _set(self, name: str, module: nn.Module | nn.Parameter) -> None:
        """Under a name with dots, as tensors have; what lies between are plain modules."""
        *path, last = name.split(".")
        place: nn.Module = self
        for step in path:
            if step not in place._modules:
                place.add_module(step, nn.Module())
            place = place.get_submodule(step)
        setattr(place, last, module)

    def layers(self) -> Iterator[tuple[str, AnyLinear]]:
        """What has a mask, by name: perhaps the embedding, then projections in the order in which currents flow."""
        if not isinstance(self.embedding, nn.Parameter):
            yield "embedding", self.embedding
        for projection in self.graph.projections.values():
            layer = self.get_submodule(projection.name)
            assert isinstance(layer, MaskedLinear | SparseLinear)
            yield projection.name, layer

    def to_sparse(self) -> SpikingLM:
        """Keep nothing but synapses from now on: in place, as `nn.Module.to`. Weights become other parameters."""
        for name, layer in [*self.layers()]:
            if isinstance(layer, MaskedLinear):
                self._set(name, layer.to_sparse())
        return self

    def to_dense(self) -> SpikingLM:
        """Masked dense weights from now on: in place, as `nn.Module.to`. Weights become other parameters."""
        for name, layer in [*self.layers()]:
            if isinstance(layer, SparseLinear):
                self._set(name, layer.to_dense())
        return self

    def initial_state(self, batch_size: int) -> ModelState:
        """At rest, before any token. Token -1 means: none yet."""
        waiting = self.graph.num_earlier_tokens
        rest = {name: self.delay_mix.new_zeros(batch_size, p.size) for name, p in self.graph.neurons.items()}
        return ModelState(
            torch.full((waiting, batch_size), -1, dtype=torch.int64, device=self.delay_mix.device),
            rest | {READOUT: self.readout.initial_state(batch_size)},
            {name: axons.initial_state(self.delay_mix, batch_size) for name, axons in self._axons.items()},
            {
                name: initial_state(self.delay_mix, batch_size, population.num_heads)
                for name, population in self.graph.neurons.items()
                if population.fast_weights
            },
        )

    def forward(self, tokens: Tensor, state: ModelState | None = None) -> tuple[Tensor, ModelState]:
        """Tokens int64 [B, L] in 0..255 -> logits [B, L, 256] for the *next* byte at every place, and the state."""
        before = self.initial_state(tokens.shape[0]) if state is None else state
        potentials, sent, remembered = dict[str, Tensor](), dict[str, Tensor](), dict[str, Tensor]()
        u, last_tokens = self.input_currents(tokens.T, before.last_tokens)
        packed = self._is_sparse() and has_kernels(u)
        currents, arriving = {STREAM: u}, dict[str, Spikes]()
        brought = dict[str, Tensor]()
        for part in self.graph.parts:
            module = self.get_submodule(part.name)
            if isinstance(part, Population):
                # What only these neurons read is not kept any longer.
                x = currents[part.reads] if part.reads else currents.pop(part.name)
                if part.fast_weights:
                    x, remembered[part.name] = fast_weights(x, before.fast_weights[part.name])
                as_bits = packed and part.name in self._read
                spikes, potentials[part.name] = module(x, before.potentials[part.name], packed=as_bits)
                if part.name in self._axons:
                    spikes, sent[part.name] = self._axons[part.name](spikes, before.sent[part.name])
                arriving[part.name] = spikes
            else:
                if part.name not in brought:  # with all others that read the same
                    brought |= self._projected(part.sources, arriving)
                x = brought.pop(part.name)
                currents[part.target] = currents[part.target] + x if part.target in currents else x
        logits, potentials[READOUT] = self.readout(currents[READOUT], before.potentials[READOUT])
        logits = time_major(logits)  # as the loss reads them
        if self.graph.recall is not None:
            known = tokens.T if state is None else torch.cat([state.last_tokens, tokens.T])
            logits = self.recall(known, len(logits), before.num_written) + logits
        return logits.transpose(0, 1), ModelState(last_tokens, potentials, sent, remembered, before.num_written)

    def _projected(self, sources: tuple[str, ...], arriving: Mapping[str, Spikes]) -> dict[str, Tensor]:
        """The currents of all projections that read these populations, by name."""
        names = [projection.name for projection in self.graph.projections.values() if projection.sources == sources]
        layers = [layer for name, layer in self.layers() if name in names]
        readers = self._readers.setdefault(sources, Readers())
        return dict(zip(names, readers.currents(layers, [arriving[name] for name in sources]), strict=True))

    def _is_sparse(self) -> bool:
        return all(isinstance(layer, SparseLinear) for _, layer in self.layers())

    def input_currents(self, tokens: Tensor, last_tokens: Tensor) -> tuple[Tensor, Tensor]:
        """Tokens [L, B] -> input currents [L, B, D], and the tokens that the next call still needs."""
        length, waiting = tokens.shape[0], self.graph.num_input_delays - 1
        known = torch.cat([last_tokens, tokens])
        history = known[len(known) - length - waiting :]
        layer = self.embedding
        embedding = layer if isinstance(layer, nn.Parameter) else layer.full(layer.weight)
        ngrams = self._ngram_currents(known, length)
        if self._is_sparse() and has_kernels(embedding):
            u: Tensor = InputCurrents.apply(history, embedding, self.delay_mix, ngrams)  # type: ignore[no-untyped-call]
            return u, known[length:]
        e = F.embedding(history.clamp_min(0), embedding) * (history >= 0).unsqueeze(2)
        u = self.delay_mix[0] * e[waiting:]
        for k in range(1, waiting + 1):
            u = u + self.delay_mix[k] * e[waiting - k : waiting - k + length]
        if ngrams is not None:
            u = u + F.pad(ngrams, (0, u.shape[2] - ngrams.shape[2]))
        return u, known[length:]

    def _ngram_currents(self, known: Tensor, length: int) -> Tensor | None:
        """What the tables add at the last `length` tokens, up to the last channel that they reach: [L, B, .]."""
        if not self.graph.ngrams:
            return None
        end, total = max(table.channels.stop for table in self.graph.ngrams), self.delay_mix.new_zeros(())
        for table in self.graph.ngrams:
            rows = F.embedding(table.rows(known, length), self.get_parameter(table.name))
            total = total + F.pad(rows, (table.first, end - table.channels.stop))
        return total
