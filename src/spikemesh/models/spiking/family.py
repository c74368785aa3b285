"""The spiking model as a `Family`. Importing this module does not import torch.

The largest presets take minutes and gigabytes to build, so their shapes and their memory are computed from the config.
`generate` imports this module and must start quickly, so the methods import what they need.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Self

from spikemesh.errors import InsufficientMemory
from spikemesh.lm.family import Family, FamilyHooks
from spikemesh.lm.tokenizer import BYTE_VOCAB_SIZE
from spikemesh.lm.train.config import DevicePlan, ParamGroup, TensorRole, TrainConfig
from spikemesh.models.spiking.model.config import ModelConfig
from spikemesh.models.spiking.model.layout import EMBEDDING, Role
from spikemesh.notices import Code, Notice
from spikemesh.utils.coordinates import TensorSpec

if TYPE_CHECKING:
    from torch import Tensor

    from spikemesh.lm.data import TokenizedText
    from spikemesh.lm.train.losses import Objective
    from spikemesh.lm.train.modules import Forward, RecurrentState
    from spikemesh.models.spiking.model import FusedModel, ModelState, SpikingLM
    from spikemesh.models.spiking.model.weights import Floats

MIN_SPIKE_RATE = 0.01
"""Warn if a smaller fraction of the neurons fires, because silent neurons do not learn."""
THRESHOLD_LR_MULT = 0.1
"""At the full learning rate, thresholds rise until few neurons fire, and the loss ends higher."""


class SpikingFamily(Family):
    """Residual blocks of LIF neurons. `model/config.py` has the equations, and `model/blocks.py` defines them."""

    name = "spiking"
    Config = ModelConfig
    config: ModelConfig
    frozen_names = frozenset[str]()
    # The presets have been tuned from the defaults of `TrainConfig`.
    defaults: ClassVar[Mapping[str, object]] = {
        "train.learning_rate": TrainConfig().learning_rate,
        "train.embedding_lr_mult": TrainConfig().embedding_lr_mult,
    }
    is_recurrent = True

    def __init__(self, config: ModelConfig, files: Mapping[str, bytes] = {}) -> None:
        # A run's files must not replace the tokenizer, which the C runtime reads from `config`.
        super().__init__(config)

    def build(self) -> SpikingLM:
        from spikemesh.models.spiking.model import SpikingLM

        return SpikingLM(self.config)

    def iter_initial_tensors(self, text: TokenizedText, *, seq_len: int, seed: int) -> Iterator[tuple[str, Floats]]:
        """Yield random weights, and thresholds at which the neurons fire at the config's rates on the text."""
        from spikemesh.lm.data import take_spaced_sequences
        from spikemesh.models.spiking import memory
        from spikemesh.models.spiking.model import iter_initial_tensors

        seq_len = min(seq_len, memory.get_max_calibration_length(self.config))
        sample = take_spaced_sequences(text, num_sequences=memory.CALIBRATION_SEQUENCES, seq_len=seq_len)
        return iter_initial_tensors(self.config, sample, seed=seed)

    def get_param_group(self, tensor: TensorSpec, train: TrainConfig) -> ParamGroup:
        """Only matrices decay and allow Muon. The output head is one."""
        if tensor.name == EMBEDDING:
            return ParamGroup(train.embedding_lr_mult, 0.0)
        if tensor.name.endswith(".threshold"):
            return ParamGroup(THRESHOLD_LR_MULT, 0.0)
        matrix = self.config.layout.matrices.get(tensor.name)
        if matrix is None:
            return ParamGroup(1.0, 0.0)
        multiplier = train.head_lr_mult if matrix.role is Role.HEAD else 1.0
        if matrix.role is Role.OUT:  # Every layer adds to the residual stream, so their changes add up.
            multiplier /= self.config.num_layers**train.depth_lr_exponent
        if train.lr_base_fan_in:  # As in muP, a wider layer needs smaller steps for the same change in its output.
            multiplier *= train.lr_base_fan_in / matrix.fan_in
        return ParamGroup(multiplier, train.weight_decay, allows_muon=True, is_head=matrix.role is Role.HEAD)

    @cached_property
    def tensors(self) -> tuple[TensorSpec, ...]:
        return self.config.layout.tensor_specs()

    @cached_property
    def roles(self) -> Mapping[str, TensorRole]:
        roles = {tensor.name: TensorRole.OTHER for tensor in self.tensors}
        for name, matrix in self.config.layout.matrices.items():
            roles[name] = TensorRole.HEAD if matrix.role is Role.HEAD else TensorRole.HIDDEN
        return roles | {EMBEDDING: TensorRole.EMBEDDING}

    def shrink(self) -> Self:
        config = self.config
        small = config.replace(
            vocab_size=BYTE_VOCAB_SIZE,
            merges="",
            d_model=64,
            d_ff=128,
            num_layers=min(config.num_layers, 2),
            d_memory=64 if config.d_memory else 0,
            embedding_divisor=min(config.embedding_divisor, 2),
        )
        return type(self)(small)

    def prepare(self, module: Any, plan: DevicePlan) -> Forward:
        from spikemesh.lm.train.modules import Output

        module.activation_checkpointing = plan.checkpointing
        model = _fuse(module, plan) if plan.fused else module

        def forward(tokens: Tensor, state: RecurrentState | None) -> Output:
            logits, following = model(tokens, _unpack_state(module, state))
            return Output(logits, following.to_tensors())

        return forward

    def estimate_pass_bytes(self, train: TrainConfig, plan: DevicePlan) -> int:
        from spikemesh.models.spiking import memory

        return memory.estimate_pass_bytes(self.config, train, plan)

    @property
    def hooks(self) -> SpikingHooks:
        return SpikingHooks(self)


class SpikingHooks(FamilyHooks):
    """The spiking model's sparse matrices, carried states and fused kernels."""

    family: SpikingFamily
    can_replay = True

    @property
    def num_weights(self) -> int:
        return self.family.config.layout.num_weights

    def prepare_objective(self, module: Any, plan: DevicePlan, *, is_compiled: bool = False) -> Objective:
        from spikemesh.lm.train.losses import Losses, split_targets

        if not plan.fused:
            return super().prepare_objective(module, plan, is_compiled=is_compiled)
        module.activation_checkpointing = plan.checkpointing
        model = _fuse(module, plan)

        def compute(sequences: Tensor, state: RecurrentState | None) -> Losses:
            nats, following = model.compute_nats(*split_targets(sequences), _unpack_state(module, state))
            return Losses(nats, following.to_tensors(), {})

        return compute

    @contextmanager
    def measure_pass(self, module: Any) -> Iterator[dict[str, Tensor]]:
        from spikemesh.models.spiking.model.spike_rates import average_rates, record_on_device

        metrics: dict[str, Tensor] = {}
        with record_on_device(module) as rates:
            yield metrics
        if rates:
            metrics["spike_rate"] = average_rates(module, rates)
            metrics |= {f"spike_rate/{name}": rate for name, rate in rates.items()}

    def check_metrics(self, metrics: Mapping[str, float]) -> Iterator[Notice]:
        rate = metrics.get("spike_rate")
        if rate is not None and rate < MIN_SPIKE_RATE:
            yield Notice.warning(
                Code.NEURONS_SILENT,
                f"the neurons have almost stopped firing (rate {rate:.4f}), so they cannot learn",
                hint="The admin can lower the learning rate with `spikemesh admin steer FOLDER --lr RATE`.",
                spike_rate=rate,
            )

    def estimate_carried_bytes(self, train: TrainConfig) -> int:
        from spikemesh.models.spiking import memory

        return memory.count_carried_state_bytes(self.family.config, train)

    def estimate_init_bytes(self, train: TrainConfig) -> int:
        from spikemesh.models.spiking import memory

        return memory.estimate_init_bytes(self.family.config, train.seq_len)

    def can_fuse(self, device: str, precision: str) -> bool:
        return self._find_fused_problem(device, precision) is None

    def find_gpu_problem(self, precision: str) -> Notice | None:
        import torch

        from spikemesh.lm.train.step import DTYPES
        from spikemesh.models.spiking.fused_advice import explain_fallbacks, explain_plain_step
        from spikemesh.models.spiking.layers.fused.neurons import MAX_TAPS
        from spikemesh.models.spiking.model.fused_check import find_fallbacks

        if self.family.config.conv_size > MAX_TAPS:  # No machine can fuse this model.
            return None
        if problem := self._find_fused_problem("cuda", precision):
            return explain_plain_step(problem)
        broken = find_fallbacks(self.family.config, torch.device("cuda"), DTYPES[precision])
        return explain_fallbacks(broken) if broken else None

    def _find_fused_problem(self, device: str, precision: str) -> str | None:
        import torch

        from spikemesh.lm.train.step import DTYPES
        from spikemesh.models.spiking.model.fused_check import find_fused_problem

        try:
            return find_fused_problem(self.family, torch.device(device), DTYPES[precision])
        except torch.OutOfMemoryError as error:
            problem = "the GPU has no free memory, not even for testing its kernels."
            hint = "Close other programs that use the GPU, or train on the CPU (--device cpu)."
            raise InsufficientMemory(problem, hint=hint) from error

    def make_speed_test(self) -> Family:
        return SpikingFamily(self.family.config.replace(num_layers=1, vocab_size=BYTE_VOCAB_SIZE, merges=""))

    def check_device(self, train: TrainConfig, plan: DevicePlan) -> None:
        from spikemesh.models.spiking.agreement import compare_with_cpu

        compare_with_cpu(self.family, train, plan).require_close(plan.device)


def _fuse(module: SpikingLM, plan: DevicePlan) -> FusedModel:
    from spikemesh.lm.train.step import DTYPES
    from spikemesh.models.spiking.model import FusedModel
    from spikemesh.models.spiking.model.fused_check import find_fallbacks

    dtype = DTYPES[plan.precision]
    return FusedModel(module, dtype, find_fallbacks(module.config, module.device, dtype))


def _unpack_state(module: SpikingLM, state: RecurrentState | None) -> ModelState | None:
    return None if state is None else module.initial_state(batch_size=0).with_tensors(state)
