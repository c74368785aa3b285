"""What a model supplies, so that workers can train it. Importing this module does not import torch.

Shape letters: A is the number of parameters, B the batch size, L the sequence length and V the vocabulary's size.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Self

import numpy as np
from msgspec import Meta, json, to_builtins

from spikemesh.errors import InvalidData, require_extras
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE, TextTokenizer, Tokenizer, parse_tokenizer
from spikemesh.lm.tokenizer.files import (
    CHAT_TEMPLATE,
    TOKENIZER,
    TOKENIZER_CONFIG,
    SpecialTokens,
    TokenizerSettings,
    read_settings,
)
from spikemesh.lm.tokenizer.protocol import ChatTemplate
from spikemesh.lm.train.config import DevicePlan, ParamGroup, TensorRole, TrainConfig
from spikemesh.lm.train.pass_memory import Activations, estimate_dense_pass_bytes
from spikemesh.utils.config import BaseConfig
from spikemesh.utils.coordinates import LrMultiplier, TensorSpec, Vector, is_finite, iter_spans
from spikemesh.utils.files.capacity import require_memory
from spikemesh.utils.units import format_model_size

if TYPE_CHECKING:
    import numpy.typing as npt
    from torch import Tensor, nn
    from torch.optim import Optimizer

    from spikemesh.lm.data import TokenizedText
    from spikemesh.lm.tokenizer.foreign import ModelTokenizer
    from spikemesh.lm.train.losses import Objective
    from spikemesh.lm.train.modules import Forward
    from spikemesh.notices import Notice

MAX_MERGES_CHARS = 350_000
"""The maximum length of `merges`. The largest vocabulary needs 348,156 characters of base64."""

MAX_LOGITS = 1 << 20
"""The largest `vocab_size`. Only a `tokenizer.json` can fill it, because our own tokenizer has 16-bit tokens."""


class FamilyConfig(BaseConfig, frozen=True, kw_only=True):
    """The options of a model: the `[model]` section of a preset.

    A subclass adds fields of the types bool, int, float and str, each with a default. A worker receives their values
    from the run's organizer, so never use one as a path or as the name of code. `Annotated[int, msgspec.Meta(le=64)]`
    gives a field bounds.

    Attributes:
        vocab_size: The number of tokens V. With 257, the model reads bytes. If the tokenizer does not fill the
            vocabulary, the last IDs are never used.
        merges: The BPE tokenizer that `spikemesh init` learns, unless it is given a `tokenizer.json`.
    """

    vocab_size: Annotated[
        int, Meta(ge=2, le=MAX_LOGITS, description="Number of tokens. With 257, the model reads bytes.")
    ] = BYTE_VOCAB_SIZE
    merges: Annotated[
        str, Meta(max_length=MAX_MERGES_CHARS, description="The tokenizer, in base64. If empty, `init` learns one.")
    ] = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.merges and len(self.tokenizer) > self.vocab_size:
            raise ValueError(f"the tokenizer has {len(self.tokenizer)} tokens, but vocab_size is {self.vocab_size}")

    @property
    def tokenizer(self) -> Tokenizer:
        """The tokenizer of `merges`. `Family.tokenizer` also knows a `tokenizer.json`."""
        return parse_tokenizer(self.merges)


class Family(ABC):
    """An architecture of causal language models. An instance is one model of it, without the weights.

    A subclass must define `build`. Everything else has a default, which is derived from that module.

    Example:
        >>> import spikemesh, torch
        >>> class Bigrams(spikemesh.Family):
        ...     def build(self):
        ...         return torch.nn.Embedding(self.vocab_size, self.vocab_size)
        >>> Bigrams(Bigrams.Config()).num_parameters
        66049

    Args:
        config: An instance of `Config`.
        files: Data that the model needs besides its config, by name. A run passes it to all nodes, so it is untrusted.

    Attributes:
        name: What a run calls this family. It is set to the name of the entry point, or of the file without `.py`.
        Config: The class of the model's options.
        defaults: Values that replace the defaults of a preset, such as `{"train.learning_rate": 0.001}`.
        is_recurrent: Whether the module can continue a text from a state. See `build`.
        has_checkpointing: Whether a worker that is short of memory may run the module's repeated blocks a second time
            in the backward pass. `init` tells you if your module needs False.
        loops_over_time: Whether the module computes one token after the other. A GPU then needs large micro-batches,
            and prefers checkpointing to smaller ones. False suits a transformer.
        tolerates_bf16: Whether a worker may choose bf16 by itself. If not, a GPU uses fp16, and a CPU fp32.
    """

    name: ClassVar[str] = ""
    Config: ClassVar[type[BaseConfig]] = FamilyConfig
    defaults: ClassVar[Mapping[str, object]] = {"train.learning_rate": 0.002, "train.embedding_lr_mult": 1.0}
    is_recurrent: ClassVar[bool] = False
    has_checkpointing: ClassVar[bool] = True
    loops_over_time: ClassVar[bool] = True
    tolerates_bf16 = True

    def __init__(self, config: Any, files: Mapping[str, bytes] = {}) -> None:
        self.config = config
        self.files = files
        self._activations: dict[int, Activations] = {}

    @abstractmethod
    def build(self) -> nn.Module:
        """Return a new module with float32 parameters, which maps int64 tokens [B, L] to logits [B, L, V].

        If `is_recurrent` is set, the module takes `(tokens, state)` and returns `(logits, state)`. The state is a list
        of tensors with the batch as their first axis. Both None and zeros must stand for the start of a text.

        The module may also return terms that training adds to the cross-entropy, as in `(logits, losses)` or
        `(logits, state, losses)`. `losses` is a scalar tensor, or a dictionary of them with names in snake case. Each
        term includes its weight, and is a mean over the batch.
        """

    # --- What a family may want to replace.

    @property
    def tokenizer(self) -> TextTokenizer:
        """Converts between text and the model's tokens. It is the `tokenizer.json` of `files`, if there is one."""
        if TOKENIZER in self.files:
            return self._foreign_tokenizer
        tokenizer: Tokenizer = self.config.tokenizer
        return tokenizer

    @property
    def chat_template(self) -> ChatTemplate | None:
        """Renders the conversations in a dataset. Without one, each turn becomes `ROLE: TEXT`."""
        return self._foreign_tokenizer.render_chat if CHAT_TEMPLATE in self.files else None

    @cached_property
    def _foreign_tokenizer(self) -> ModelTokenizer:
        return load_foreign_tokenizer(self.files, self.vocab_size)

    @property
    def vocab_size(self) -> int:
        """The number of logits V."""
        return int(self.config.vocab_size)

    def iter_initial_tensors(
        self, text: TokenizedText, *, seq_len: int, seed: int
    ) -> Iterator[tuple[str, npt.NDArray[np.float32]]]:
        """Yield the name and the initial values of each parameter. By default, they are those that `build` gives it.

        Args:
            text: A sample of the run's dataset, for an initialization that depends on data. With a tokenizer that adds
                a BOS, some of its `Tokens` are masked, and `unmask` gives their IDs.
            seq_len: The length of the run's sequences.
            seed: The random seed of the weights.
        """
        from spikemesh.lm.train.modules import seeded

        with seeded(seed):
            module = self.build()
        for name, values in module.named_parameters():
            yield name, values.detach().contiguous().numpy()

    def get_param_group(self, tensor: TensorSpec, train: TrainConfig) -> ParamGroup:
        """Return the optimizer's options for a parameter. By default, only the hidden matrices decay and allow Muon."""
        match self.roles[tensor.name]:
            case TensorRole.HIDDEN:
                return ParamGroup(1.0, train.weight_decay, allows_muon=True)
            case TensorRole.EMBEDDING | TensorRole.HEAD:
                return ParamGroup(train.embedding_lr_mult, 0.0)
        return ParamGroup(1.0, 0.0)

    def make_optimizers(self, groups: list[dict[str, Any]], train: TrainConfig, plan: DevicePlan) -> list[Optimizer]:
        """Return the optimizers that together train all parameters, such as `[torch.optim.RMSprop(groups)]`.

        Args:
            groups: Parameter groups for `torch.optim`. Each has `params`, its peak `lr` and the fields of its
                `ParamGroup`. The trainer schedules the learning rates.
            train: By default, `train.optimizer` chooses AdamW, or Muon with AdamW.
            plan: The device and the precision.
        """
        from spikemesh.lm.train.optimizer import make_default_optimizers

        return make_default_optimizers(groups, train, plan)

    def measure(self, module: nn.Module) -> AbstractContextManager[dict[str, float]]:
        """Return a context around a training step. The metrics in its dictionary then appear in `status`."""
        return nullcontext({})

    def export(self, theta: Vector, out: Path) -> None:
        """Save the model with the weights `theta` [A] in the empty folder `out`, for `spikemesh export`.

        By default, `model.safetensors` has the state dict of the module, `config.json` has the fields of `Config`, and
        `tokenizer.json` has the tokenizer. `spikemesh init --from` reads that folder again.
        """
        import torch
        from safetensors.torch import save

        # `load_state_dict` needs a tied tensor under each of its names, and safetensors refuses shared memory.
        state = load_module(self, theta).state_dict()
        state = {name: values.clone(memory_format=torch.contiguous_format) for name, values in state.items()}
        (out / "model.safetensors").write_bytes(save(state, {"format": "pt"}))
        (out / "config.json").write_bytes(json.format(json.encode(self.config.to_dict())))
        export_tokenizer(self, out)

    # --- What follows from the module. A family replaces these only if it is too large to build, or has own kernels.

    @cached_property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """The layout of the flat parameter vector: the parameters in name order. Tied ones appear once."""
        shapes = sorted((name, tuple(values.shape)) for name, values in self._parameters.items())
        return tuple(TensorSpec(name, shape, math.prod(shape), masked=False) for name, shape in shapes)

    @cached_property
    def roles(self) -> Mapping[str, TensorRole]:
        """What each parameter is for, by its name: "embedding", "head", "hidden" or "other"."""
        from spikemesh.lm.train.roles import find_roles

        return find_roles(self.build, lambda module: self.prepare(module, DevicePlan(micro_batch=1)))

    @cached_property
    def frozen_names(self) -> frozenset[str]:
        """The parameters that require no gradient."""
        return frozenset(name for name, values in self._parameters.items() if not values.requires_grad)

    @cached_property
    def _parameters(self) -> dict[str, nn.Parameter]:
        from spikemesh.lm.train.modules import find_parameters

        return find_parameters(self.build)

    @property
    def num_parameters(self) -> int:
        return sum(tensor.num_coordinates for tensor in self.tensors)

    def shrink(self) -> Self:
        """Return a small model that runs the same code. The reference losses and the checks of `init` use it."""
        return self

    def prepare(self, module: nn.Module, plan: DevicePlan) -> Forward:
        """Return the function that runs `module` as the plan says."""
        from spikemesh.lm.train.checkpointing import with_checkpointing
        from spikemesh.lm.train.modules import make_forward

        forward = make_forward(module, is_recurrent=self.is_recurrent)
        return with_checkpointing(forward, module) if plan.checkpointing and self.has_checkpointing else forward

    def estimate_pass_bytes(self, train: TrainConfig, plan: DevicePlan) -> int:
        """Estimate the peak memory of one micro-batch, without the weights and their gradients.

        By default, a trial on the CPU counts the tensors that the module saves for its backward pass.
        """
        from spikemesh.lm.train.checkpointing import count_activations

        if train.seq_len not in self._activations:
            require_memory(4 * self.num_parameters, "trying this model")
            module = self.build()
            forward = self.prepare(module, DevicePlan(micro_batch=1))
            self._activations[train.seq_len] = count_activations(module, forward, train.seq_len)
        activations = self._activations[train.seq_len]
        if not self.has_checkpointing:
            activations = activations._replace(checkpointed=None)
        return estimate_dense_pass_bytes(self.tensors, activations, train.seq_len * self.vocab_size, plan)

    @property
    def hooks(self) -> FamilyHooks:
        """What only a family with sparse matrices or with its own kernels replaces."""
        return FamilyHooks(self)


class FamilyHooks:
    """The parts of a family that only the built-in spiking model replaces. The defaults suit any other module."""

    can_replay: ClassVar[bool] = False
    """Whether a pass always launches the same kernels, and changes nothing in Python. It may then be a CUDA graph."""

    def __init__(self, family: Family) -> None:
        self.family = family

    @property
    def num_weights(self) -> int:
        """The number of parameters, plus the zeros that sparse matrices do not store."""
        return self.family.num_parameters

    def prepare_objective(self, module: nn.Module, plan: DevicePlan, *, is_compiled: bool = False) -> Objective:
        """Like `Family.prepare`, but return a function that computes the losses."""
        from spikemesh.lm.train.losses import compute_losses

        forward = self.family.prepare(module, plan)
        return partial(compute_losses, forward, in_chunks=plan.checkpointing, is_compiled=is_compiled)

    def measure_pass(self, module: nn.Module) -> AbstractContextManager[dict[str, Tensor]]:
        """Like `Family.measure`, but around a forward pass. Its metrics stay on the device, so a graph updates them."""
        return nullcontext({})

    def check_metrics(self, metrics: Mapping[str, float]) -> Iterator[Notice]:
        """Yield warnings about the metrics of a step."""
        yield from ()

    def estimate_carried_bytes(self, train: TrainConfig) -> int:
        """Estimate the size of the recurrent states that are kept between steps, if it matters."""
        return 0

    def estimate_init_bytes(self, train: TrainConfig) -> int:
        """Estimate the peak memory of `iter_initial_tensors`."""
        return 4 * self.family.num_parameters

    def can_fuse(self, device: str, precision: str) -> bool:
        """Return whether `prepare` has faster kernels for this device, which agree with the module."""
        return False

    def find_gpu_problem(self, precision: str) -> Notice | None:
        """Return a warning if this machine's CUDA device should be able to run those kernels, but cannot."""
        return None

    def make_speed_test(self) -> Family:
        """Return a model of the same width, on which an Apple GPU is compared with the CPU."""
        return self.family.shrink()

    def check_device(self, train: TrainConfig, plan: DevicePlan) -> None:
        """Raise `SpikemeshError` if the plan's GPU computes a wrong step. The trainer checks only its losses."""


def load_foreign_tokenizer(files: Mapping[str, bytes], vocab_size: int) -> ModelTokenizer:
    """Start the sandbox of the `tokenizer.json` in `files`. Raise `MissingPackage` if it lacks a library."""
    from spikemesh.lm.tokenizer.foreign import ModelTokenizer

    require_extras("tokenizer", what="this model's tokenizer")
    if CHAT_TEMPLATE in files:
        require_extras("hf", what="this model's chat template")
    return ModelTokenizer(files, vocab_size)


def has_own_optimizers(family: Family) -> bool:
    return type(family).make_optimizers is not Family.make_optimizers


def export_tokenizer(family: Family, out: Path) -> None:
    """Write the files of the model's tokenizer into `out`, with only those settings that this node has checked."""
    from spikemesh.lm.tokenizer.library import describe_tokenizer

    if isinstance(family.tokenizer, Tokenizer):
        (out / TOKENIZER).write_bytes(json.encode(describe_tokenizer(family.tokenizer)))
    elif TOKENIZER in family.files:
        for name in family.files.keys() & {TOKENIZER, CHAT_TEMPLATE}:
            (out / name).write_bytes(family.files[name])
        settings = read_settings(family.files, TOKENIZER_CONFIG, TokenizerSettings)
        unset_tokens = dict.fromkeys(SpecialTokens.__struct_fields__)  # A missing one would get the class's default.
        config = unset_tokens | settings.named_tokens | to_builtins(settings)
        config["tokenizer_class"] = "PreTrainedTokenizerFast"  # Other classes would replace parts of the tokenizer.
        (out / TOKENIZER_CONFIG).write_bytes(json.format(json.encode(config)))


def describe_size(family: Family) -> str:
    return format_model_size(family.num_parameters, family.hooks.num_weights)


def list_lr_multipliers(family: Family, train: TrainConfig) -> list[LrMultiplier]:
    """Return the relative learning rate of each tensor of the flat parameter vector."""
    multipliers = []
    for tensor, span in iter_spans(family.tensors):
        # A guest sends only signs, which cannot say that a weight has not changed.
        factor = 0.0 if tensor.name in family.frozen_names else family.get_param_group(tensor, train).lr_multiplier
        multipliers.append(LrMultiplier(span, factor))
    return multipliers


def build_module(family: Family) -> nn.Module:
    """Call `family.build` in a process whose other threads may be running modules."""
    from spikemesh.lm.train.modules import MODULE_LOCK

    with MODULE_LOCK:
        return family.build()


def load_module(family: Family, theta: Vector) -> nn.Module:
    """Build the module with the untrusted weights `theta` [A], which are read in slices and so may be on disk.

    Raises:
        InvalidData: If `theta` does not match the model, or a weight is not finite.
    """
    from spikemesh.diloco.outer.layout import ParameterVector

    size = family.num_parameters
    if theta.dtype != np.float32 or theta.shape != (size,):
        raise InvalidData(f"expected {size} float32 weights, got {theta.dtype} of shape {theta.shape[:4]}")
    if not is_finite(theta):
        raise InvalidData("expected finite weights, got an infinity or NaN")
    module = build_module(family)
    ParameterVector(module).copy_(theta)
    return module
