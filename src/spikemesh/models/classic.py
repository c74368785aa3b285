"""The `classic` model family: residual blocks of leaky integrate-and-fire (LIF) neurons with binary spikes.

With u the residual stream, the model computes:

    each block:  a = delay(LIF(u));  h = LIF(W_in a);  u = u + W_out h
    output head: logits = readout(W_head [h of every block, LIF(u)])

`delay` holds back each neuron's spikes by a fixed number of tokens. `readout` is a leaky integrator that does not
spike. The stream u starts as a causal convolution over the embeddings of the last `conv_size` bytes.

In the code, a *population* is a layer of LIF neurons, and a *projection* is one of the matrices W. Most weights of a
projection stay zero: it has a fixed random mask or, with `block_sparse`, is block-diagonal after a fixed shuffle.

The residual stream is real-valued, but it passes through LIF neurons before it reaches a matrix. Every matrix therefore
multiplies only spikes. This design is the membrane shortcut of MS-ResNet (Hu et al. 2021).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from typing import Annotated, ClassVar

from msgspec import Meta

from spikemesh.models.config import ModelConfig
from spikemesh.models.graph import READOUT, STREAM, Graph, Population, Projection
from spikemesh.snn.connectivity import compute_fan_in

STREAM_GAIN = 0.5
"""Initial standard deviation of each block's contribution to the residual stream."""
HEAD_GAIN = 0.1
"""Initial standard deviation of the logits. It is small so that the first predictions are nearly uniform."""
BLOCK_DENSITIES = 1, 0.5, 0.25, 0.125, 0.0625, 0.03125
"""The densities of a block-sparse model. The number of groups must divide the 32 neurons of a fast-weight head."""

AxonDelays = Annotated[int, Meta(ge=1, le=32, description="Delay spikes by 0 to (this value - 1) tokens. 1 disables.")]
SurrogateSlope = Annotated[
    float, Meta(ge=1e-3, le=1e3, description="Sharpness of the surrogate gradient of a spike. Larger is narrower.")
]


class ClassicConfig(ModelConfig, frozen=True, kw_only=True):
    """Config of a `classic` model. docs/findings.md explains the defaults."""

    family: ClassVar[str] = "classic"

    d_model: Annotated[int, Meta(ge=1, le=1 << 14, description="Width of the residual stream.")] = 512
    d_ff: Annotated[int, Meta(ge=1, le=1 << 16, description="Hidden neurons per block.")] = 1024
    num_layers: Annotated[int, Meta(ge=1, le=64, description="Number of blocks.")] = 1
    conv_size: Annotated[int, Meta(ge=1, le=32, description="Recent bytes mixed into each token's input.")] = 4
    num_axon_delays: AxonDelays = 4
    density: Annotated[
        float, Meta(ge=1e-4, le=1, description="Fraction of each weight matrix that is trained. The rest stays zero.")
    ] = 0.07
    block_sparse: Annotated[
        bool,
        Meta(description="Use 1 / density blocks instead of random masks. Faster for large models, and suits GPUs."),
    ] = False
    mask_seed: Annotated[int, Meta(ge=0, le=1 << 53, description="Seed that chooses which weights are trained.")] = 0
    target_rate: Annotated[float, Meta(ge=1e-3, le=0.9, description="Initial spikes per neuron and token.")] = 0.2
    beta_init: Annotated[
        float, Meta(ge=1e-3, le=0.999, description="Initial fraction of the membrane potential retained per token.")
    ] = 0.15
    surrogate_slope: SurrogateSlope = 0.5

    def __post_init__(self) -> None:
        super().__post_init__()
        self.validate()
        self._validate_groups()
        _ = self.graph  # building the graph rejects a model with too many weights

    def validate(self) -> None:
        """Raise `ValueError` if fields contradict each other. Subclasses override this to add constraints."""

    def _validate_groups(self) -> None:
        if not self.block_sparse:
            return
        if self.density not in BLOCK_DENSITIES:
            choices = ", ".join(map(str, BLOCK_DENSITIES))
            raise ValueError(f"block_sparse needs one of the densities {choices}; got {self.density}")
        if self.d_model % self.num_groups or self.d_ff % self.num_groups:
            raise ValueError(
                f"block_sparse at density {self.density} needs d_model and d_ff to be multiples of {self.num_groups}, "
                f"got {self.d_model} and {self.d_ff}"
            )

    @property
    def num_groups(self) -> int:
        """The number of blocks of each projection, or 0 if the projections have random masks."""
        return round(1 / self.density) if self.block_sparse else 0

    @cached_property
    def graph(self) -> Graph:
        return Graph(
            d_model=self.d_model,
            conv_size=self.conv_size,
            readout_beta=self.beta_init,
            mask_seed=self.mask_seed,
            parts=tuple(self._build_parts()),
        )

    def _build_parts(self) -> Iterator[Population | Projection]:
        make_population = partial(
            Population, target_rate=self.target_rate, beta=self.beta_init, surrogate_slope=self.surrogate_slope
        )
        head_inputs = dict[str, int]()
        for b in range(self.num_layers):
            stream = f"blocks.{b}.stream"
            yield make_population(name=stream, size=self.d_model, reads=STREAM, num_axon_delays=self.num_axon_delays)
            inner = [*self._build_block(f"blocks.{b}", stream, make_population)]
            yield from inner
            block_outputs = {part.name: part.size for part in inner if isinstance(part, Population)}
            yield self._make_projection(f"blocks.{b}.w_out", block_outputs, STREAM, gain=STREAM_GAIN)
            head_inputs |= block_outputs
        yield make_population(name="output", size=self.d_model, reads=STREAM)
        yield self._make_projection("head", head_inputs | {"output": self.d_model}, READOUT, gain=HEAD_GAIN)

    def _build_block(
        self, block: str, stream: str, make_population: Callable[..., Population]
    ) -> Iterator[Population | Projection]:
        """Yield `w_in` and the hidden neurons of the block named `block`.

        `stream` is the name of the population that `w_in` reads. Every population that this method yields becomes an
        input of both the block's `w_out` and the output head.
        """
        hidden = f"{block}.hidden"
        yield self._make_projection(f"{block}.w_in", {stream: self.d_model}, hidden)
        yield make_population(name=hidden, size=self.d_ff)

    def _make_projection(self, name: str, sources: Mapping[str, int], target: str, *, gain: float = 1.0) -> Projection:
        """Create a projection with the config's sparsity. `sources` maps each source population to its size."""
        fan_in, groups = compute_fan_in(sum(sources.values()), self.density), self.num_groups
        return Projection(name=name, sources=(*sources,), target=target, fan_in=fan_in, gain=gain, num_groups=groups)
