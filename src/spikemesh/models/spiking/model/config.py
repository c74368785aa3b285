"""The architecture of the spiking language model: residual blocks of leaky integrate-and-fire (LIF) neurons.

With u as the residual stream, the model computes for each token:

    u = embedding of the token, repeated to fill the stream
    each block:
        a    = LIF(conv(norm(u)))
        x, g = W_in a
        h    = LIF([norm(x * silu(g)), norm(recurrence(W_memory a))])
        u    = u + W_out h
    logits = copy_head(W_head LIF(conv(norm(fold(u)))))

`norm` is an RMS norm without weights, and `conv` is a causal convolution per channel. Each LIF is a *population*
(layer) of neurons. Every matrix multiplies only events, because the real-valued stream passes through neurons first.
This is the membrane shortcut of MS-ResNet (Hu et al. 2021). The gate is that of SwiGLU (Shazeer 2020).

A block's matrices are block-sparse: a fixed permutation of the inputs (the *shuffle*), and then a block-diagonal matrix
with 1 / `density` groups. The gated `recurrence` is a block's *memory*: a moving average per channel, with a learned
forget gate. The *copy head* raises the logits of the document's recent tokens, above all of those that followed an
earlier occurrence of the latest ones.

The embedding and the output layer grow with the vocabulary, so they may be narrower than the stream. `fold` then cuts
the stream into parts of their width, and adds these up.

The gate, the norms, the memory and the copy head can be turned off. With `max_event = 1`, that leaves a network of
binary LIF neurons.
"""

from __future__ import annotations

from functools import cached_property
from typing import Annotated

from msgspec import Meta

from spikemesh.kernels.spiking.lif import MAX_EVENT
from spikemesh.lm.family import FamilyConfig
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE, MAX_VOCAB_SIZE
from spikemesh.models.spiking.layers.connectivity import COPY_WINDOW
from spikemesh.models.spiking.model.layout import EMBEDDING, Matrix, ModelLayout, Role

MAX_PARAMETERS = 1 << 31
"""The most trainable parameters that a model may have."""
MAX_COPY_LENGTH = 255
DENSITIES = 1, 0.5, 0.25, 0.125, 0.0625, 0.03125
"""The supported densities."""
LINEAR_HEAD_RATE = 0.95
MIN_LINEAR_HEAD_EVENT = 31
"""Events with this many levels span the whole range of a normalized current, so a neuron can pass it on linearly."""


class ModelConfig(FamilyConfig, frozen=True, kw_only=True, dict=True):
    """The architecture, size and tokenizer of a model: the `[model]` section of a preset.

    A config can come from an untrusted peer or file, and it decides how much memory is allocated. Every field therefore
    has bounds. The constructor raises `ValueError` if a value is out of bounds, or if values contradict each other.
    """

    # The C runtime has 16-bit tokens, and starts from bytes.
    vocab_size: Annotated[
        int,
        Meta(ge=BYTE_VOCAB_SIZE, le=MAX_VOCAB_SIZE, description="Number of tokens. With 257, the model reads bytes."),
    ] = BYTE_VOCAB_SIZE
    d_model: Annotated[int, Meta(ge=1, le=1 << 14, description="Width of the residual stream.")] = 512
    embedding_divisor: Annotated[
        int, Meta(ge=1, le=64, description="The embedding and the output layer are d_model / this value wide.")
    ] = 1
    d_ff: Annotated[int, Meta(ge=1, le=1 << 16, description="Feed-forward hidden neurons per block.")] = 1024
    d_memory: Annotated[
        int, Meta(ge=0, le=1 << 14, description="Channels of each block's gated recurrence. Each drives a neuron.")
    ] = 0
    num_layers: Annotated[int, Meta(ge=1, le=512, description="Number of blocks.")] = 1
    conv_size: Annotated[int, Meta(ge=1, le=32, description="Recent tokens that each convolution mixes.")] = 4
    density: Annotated[
        float, Meta(description="Trained fraction of each block's matrices: 1, 0.5, 0.25, ..., 0.03125.")
    ] = 0.25
    shuffle_seed: Annotated[int, Meta(ge=0, le=1 << 53, description="Seed that chooses which weights are trained.")] = 0

    max_event: Annotated[
        int, Meta(ge=1, le=MAX_EVENT, description="Largest event that a neuron sends: from 1 (binary spikes) to 127.")
    ] = 15
    gate: Annotated[bool, Meta(description="Multiply the hidden neurons' currents by a learned gate.")] = True
    norm: Annotated[bool, Meta(description="Normalize the currents of every population.")] = True
    rate_init: Annotated[
        float, Meta(ge=1e-3, le=0.9, description="Initial firing rate of neurons that read the stream or a memory.")
    ] = 0.5
    ff_rate_init: Annotated[
        float, Meta(ge=1e-3, le=0.9, description="Initial firing rate of the feed-forward hidden neurons.")
    ] = 0.2
    beta_init: Annotated[
        float, Meta(ge=1e-3, le=0.999, description="Initial fraction of the membrane potential retained per token.")
    ] = 0.02
    surrogate_slope: Annotated[
        float, Meta(ge=1e-3, le=1e3, description="Sharpness of the surrogate gradient of a spike. Larger is narrower.")
    ] = 2.0

    copy_length: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_COPY_LENGTH,
            description="Copy from earlier text that matches up to this many of the latest tokens. 0 disables.",
        ),
    ] = 8

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_density()
        self._check_sizes()

    def __rich_repr__(self) -> list[tuple[str, object]]:
        """Return the fields to display. The tokenizer stands in for its merges, which would fill many pages."""
        fields: dict[str, object] = {**self.to_dict(), "merges": self.tokenizer}
        return list(fields.items())

    def __repr__(self) -> str:
        return f"ModelConfig({', '.join(f'{name}={value!r}' for name, value in self.__rich_repr__())})"

    def _check_density(self) -> None:
        if self.density not in DENSITIES:
            raise ValueError(f"density must be one of {', '.join(map(str, DENSITIES))}; got {self.density}")
        if any(size % self.num_groups for size in (self.d_model, self.d_ff, self.d_memory)):
            raise ValueError(
                f"at density {self.density}, d_model, d_ff and d_memory must be multiples of {self.num_groups}, "
                f"got {self.d_model}, {self.d_ff} and {self.d_memory}"
            )

    def _check_sizes(self) -> None:
        if self.d_model % self.embedding_divisor:
            raise ValueError(
                f"d_model must be a multiple of embedding_divisor, got {self.d_model} and {self.embedding_divisor}"
            )
        if self.layout.num_parameters > MAX_PARAMETERS:
            raise ValueError(f"the model has {self.layout.num_parameters} parameters, more than {MAX_PARAMETERS}")

    @property
    def architecture(self) -> tuple[object, ...]:
        """What determines the model's output besides its dense tensors. Shuffles and initialization do not."""
        return self.layout.tensor_shapes, self.merges, self.max_event, self.gate, self.norm

    @property
    def d_embedding(self) -> int:
        """The width of the embedding, and the number of neurons in the output layer."""
        return self.d_model // self.embedding_divisor

    @property
    def num_groups(self) -> int:
        """The number of groups of a block-sparse matrix."""
        return round(1 / self.density)

    @property
    def num_hidden(self) -> int:
        """The size of a block's hidden population, including the neurons that its memory drives."""
        return self.d_ff + self.d_memory

    @property
    def head_rate_init(self) -> float:
        """The initial firing rate of the head's neurons. A silent one hides its part of the stream from the logits."""
        return LINEAR_HEAD_RATE if self.max_event >= MIN_LINEAR_HEAD_EVENT else self.rate_init

    @property
    def history_length(self) -> int:
        """How many previous tokens the copy head reads."""
        return COPY_WINDOW + self.copy_length - 1 if self.copy_length else 0

    @cached_property
    def layout(self) -> ModelLayout:
        """The names and shapes of the model's tensors."""
        blocks = [f"blocks.{index}" for index in range(self.num_layers)]
        populations = {}
        for block in blocks:
            populations[f"{block}.input"] = self.d_model
            populations[f"{block}.hidden"] = self.num_hidden
        populations["head.input"] = self.d_embedding
        matrices = self._list_matrices(blocks)

        shapes: dict[str, tuple[int, ...]] = {EMBEDDING: (self.vocab_size, self.d_embedding)}
        shapes |= {f"{block}.conv.weight": (self.d_model, self.conv_size) for block in blocks}
        shapes["head.conv.weight"] = (self.d_embedding, self.conv_size)
        shapes |= {f"{name}.leak_logit": (size,) for name, size in populations.items()}
        shapes |= {f"{name}.threshold": (size,) for name, size in populations.items()}
        shapes |= {name: (matrix.num_outputs, matrix.num_inputs) for name, matrix in matrices.items()}
        if self.d_memory:
            shapes |= {f"{block}.memory.bias": (self.d_memory,) for block in blocks}
        if self.copy_length:
            shapes["copy_head.match_logit"] = (self.copy_length + 1,)
            shapes |= dict.fromkeys(("copy_head.decay_logit", "copy_head.gain", "copy_head.damping"), (1,))
        return ModelLayout(
            shuffle_seed=self.shuffle_seed,
            populations=populations,
            matrices=matrices,
            tensor_shapes=shapes,
        )

    def _list_matrices(self, blocks: list[str]) -> dict[str, Matrix]:
        matrices = {}
        for block in blocks:
            matrices[f"{block}.w_in.weight"] = Matrix(
                role=Role.IN,
                source=f"{block}.input",
                num_inputs=self.d_model,
                num_outputs=2 * self.d_ff if self.gate else self.d_ff,
                num_groups=self.num_groups,
            )
            if self.d_memory:
                matrices[f"{block}.w_memory.weight"] = Matrix(
                    role=Role.MEMORY,
                    source=f"{block}.input",
                    num_inputs=self.d_model,
                    num_outputs=2 * self.d_memory,
                    num_groups=self.num_groups,
                )
            matrices[f"{block}.w_out.weight"] = Matrix(
                role=Role.OUT,
                source=f"{block}.hidden",
                num_inputs=self.num_hidden,
                num_outputs=self.d_model,
                num_groups=self.num_groups,
            )
        matrices["head.w_out.weight"] = Matrix(
            role=Role.HEAD, source="head.input", num_inputs=self.d_embedding, num_outputs=self.vocab_size, num_groups=1
        )
        return matrices
