"""The family `classic`: blocks of two populations between a stream of currents and itself.

    block     a = LIF(u), delayed per axon;  h = LIF(W_in a);  u = u + W_out h
    head      reads the hidden spikes of every block, and LIF(u) behind the last

The stream of currents is the membrane shortcut of Hu et al. 2021 (MS-ResNet): real-valued, but only neurons read it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Annotated, ClassVar

from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, Graph, Population, Projection
from spikemesh.snn.connectivity import balanced_fan_in

STREAM_GAIN = 0.5
HEAD_GAIN = 0.1
"""Small, so that the first predictions are close to uniform."""


@dataclass(frozen=True, kw_only=True)
class ClassicConfig(ModelConfig):
    """The defaults are measured: see docs/lab-notes.md."""

    family: ClassVar[str] = "classic"

    width: Annotated[int, "Channels of the stream of currents, D."] = 512
    hidden: Annotated[int, "Neurons of each block's hidden population, H."] = 1024
    num_blocks: int = 1
    num_input_delays: Annotated[int, "How many of the last tokens each channel's input current mixes."] = 4
    num_axon_delays: Annotated[int, "The axons of a stream population deliver 0..num_axon_delays-1 tokens late."] = 4
    density: Annotated[float, "Share of a weight matrix that are synapses; the rest is masked."] = 0.07
    mask_seed: int = 0
    target_rate: Annotated[float, "Spikes per neuron and token at the start."] = 0.2
    initial_leak: float = 0.15
    sharpness: Annotated[float, "Of the arctangent surrogate: larger is narrower."] = 0.5

    def __post_init__(self) -> None:
        self.check_own()
        _ = self.graph  # refuses one that is too large

    def check_own(self) -> None:
        """`ValueError` for a setting out of bounds."""
        self.check_bounds(
            ("width", 1, 1 << 14),
            ("hidden", 1, 1 << 16),
            ("num_blocks", 1, 64),
            ("num_input_delays", 1, 32),
            ("num_axon_delays", 1, 32),
            ("mask_seed", 0, 1 << 53),
            ("density", 1e-4, 1.0),
            ("target_rate", 1e-3, 0.9),
            ("initial_leak", 1e-3, 0.999),
            ("sharpness", 1e-3, 1e3),
        )

    @cached_property
    def graph(self) -> Graph:
        return Graph(
            width=self.width,
            num_input_delays=self.num_input_delays,
            readout_leak=self.initial_leak,
            mask_seed=self.mask_seed,
            parts=tuple(self._parts()),
        )

    def _parts(self) -> Iterator[Population | Projection]:
        neurons = partial(Population, rate=self.target_rate, leak=self.initial_leak, sharpness=self.sharpness)
        heard = dict[str, int]()
        for b in range(self.num_blocks):
            stream = f"blocks.{b}.stream"
            yield neurons(
                name=stream,
                size=self.width,
                reads=STREAM,
                num_axon_delays=self.num_axon_delays,
            )
            inner = [*self._inner(f"blocks.{b}", stream, neurons)]
            yield from inner
            reading = {part.name: part.size for part in inner if isinstance(part, Population)}
            yield Projection(
                name=f"blocks.{b}.w_out",
                sources=tuple(reading),
                target=STREAM,
                fan_in=self._fan_in(sum(reading.values())),
                gain=STREAM_GAIN,
            )
            heard |= reading
        yield neurons(name="output", size=self.width, reads=STREAM)
        fan_in = self._fan_in(sum(heard.values()) + self.width)
        yield Projection(name="head", sources=(*heard, "output"), target=READOUT, fan_in=fan_in, gain=HEAD_GAIN)

    def _inner(self, block: str, stream: str, neurons: Callable[..., Population]) -> Iterator[Population | Projection]:
        """What reads the stream's neurons in a block; its populations add to the stream, and the readout hears them."""
        hidden = f"{block}.hidden"
        yield Projection(name=f"{block}.w_in", sources=(stream,), target=hidden, fan_in=self._fan_in(self.width))
        yield neurons(name=hidden, size=self.hidden)

    def _fan_in(self, num_inputs: int) -> int:
        return balanced_fan_in(num_inputs, self.density)
