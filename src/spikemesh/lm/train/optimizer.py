"""Schedule, save and restore any `torch.optim` optimizers. Together, they are a worker's *inner optimizer*."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt
import torch
from blake3 import blake3
from torch import Tensor, nn
from torch.optim import Adafactor, AdamW, Optimizer

from spikemesh.diloco.outer.optimizer import State, check_state
from spikemesh.diloco.staging import download
from spikemesh.errors import InvalidData, ModelMismatch
from spikemesh.lm.train.config import DevicePlan, ParamGroup, TrainConfig
from spikemesh.lm.train.muon import Muon
from spikemesh.swarm.codec import LazyTensor, Tensors

INDEX_KEY = "inner.index"
INDEX_HASH_BYTES = 32
DTYPES = {getattr(torch, name): name for name in ("float16", "float32", "float64", "uint8", "int8", "int32", "int64")}

ADAFACTOR_EPSILON = 1e-15
"""Its square is the paper's value. With torch's default, the tiny gradients of a large model would get larger steps."""
ADAFACTOR_WEIGHT_SCALE = 2.0**20
"""A bound on the root mean square of any tensor of weights."""

Scalar = bool | int | float | None


def group_parameters(module: nn.Module, options: Mapping[str, ParamGroup], train: TrainConfig) -> list[dict[str, Any]]:
    """Return the parameter groups for `torch.optim`, given the options of each parameter by its name."""
    groups: dict[ParamGroup, list[Tensor]] = {}
    for name, values in sorted(module.named_parameters()):
        groups.setdefault(options[name], []).append(values)
    return [
        {"params": parameters, "lr": train.learning_rate * group.lr_multiplier, **group._asdict()}
        for group, parameters in groups.items()
    ]


def make_default_optimizers(groups: list[dict[str, Any]], train: TrainConfig, plan: DevicePlan) -> list[Optimizer]:
    """Return AdamW (Loshchilov and Hutter 2019), and Muon for the groups that allow it if `train` chooses that.

    Adafactor takes the place of AdamW if the plan says so.
    """
    optimizers: list[Optimizer] = []
    if train.optimizer == "muon" and (matrices := [group for group in groups if group["allows_muon"]]):
        half = plan.has_half_products
        optimizers.append(Muon(matrices, momentum=train.beta1, step_rms=train.muon_step_rms, half=half))
        groups = [group for group in groups if not group["allows_muon"]]
    if groups and plan.adafactor:
        optimizers.append(make_adafactor(groups))
    elif groups:
        optimizers.append(AdamW(groups, betas=(train.beta1, train.beta2), fused=plan.device != "meta"))
    return optimizers


def make_adafactor(groups: list[dict[str, Any]]) -> Optimizer:
    """Return Adafactor (Shazeer and Stern 2018), with steps of the size that AdamW takes at the same learning rate.

    It has no momentum, and keeps one second moment for each row and each column of a matrix.
    """
    # torch multiplies the learning rate by the root mean square of the weights, or by `eps[1]` if that is larger. A
    # huge `eps[1]` makes that factor a constant, which we divide out.
    scale = ADAFACTOR_WEIGHT_SCALE
    scaled = [group | {"lr": group["lr"] / scale, "weight_decay": group["weight_decay"] * scale} for group in groups]
    # With `foreach`, a step would make a temporary copy of all tensors at once.
    return Adafactor(scaled, eps=(ADAFACTOR_EPSILON, scale), foreach=False)


class _SavedTensor(msgspec.Struct, frozen=True, array_like=True):
    """A tensor of an optimizer's state. All those with the same `vector` are saved as one array."""

    shape: tuple[int, ...]
    dtype: str
    is_on_device: bool
    """Whether it belongs beside its parameter. Some optimizers keep their step counts on the CPU."""

    @property
    def vector(self) -> str:
        return f"inner.{'device' if self.is_on_device else 'host'}.{self.dtype}"


class _Index(msgspec.Struct, frozen=True):
    """Describes a saved state. `torch.save` is not used, because it writes pickle and needs everything in memory."""

    shapes: list[tuple[int, ...]]
    owners: list[str]
    states: list[dict[str, _SavedTensor | Scalar]]
    groups: list[dict[str, Scalar]]
    in_swarm: bool


class _Slot(NamedTuple):
    optimizer: Optimizer
    parameter: Tensor


class InnerOptimizer:
    """Steps several optimizers as one.

    Args:
        optimizers: New optimizers, whose groups have their peak learning rates.

    Attributes:
        in_swarm: Whether other workers train too. While True, a nonzero `train.swarm_beta1` replaces `train.beta1`.
        parked: The tensors that belong on the GPU, but wait in main memory (see `Parking`).
    """

    def __init__(self, optimizers: Sequence[Optimizer], train: TrainConfig) -> None:
        self.optimizers = optimizers
        self.in_swarm = False
        self.parked = set[Tensor]()
        self._train = train
        self._groups: list[dict[str, Any]] = []
        self._slots: list[_Slot] = []
        for optimizer in optimizers:
            for group in optimizer.param_groups:
                group["lr_multiplier"] = group["lr"] / (train.learning_rate or 1)  # A family may have changed `lr`.
                self._groups.append(group)
                self._slots += [_Slot(optimizer, parameter) for parameter in group["params"]]
        self._shapes = [tuple(slot.parameter.shape) for slot in self._slots]
        self._owners = [type(slot.optimizer).__name__ for slot in self._slots]
        self._copies: dict[str, npt.NDArray[Any]] = {}

    def step(self, lr: float) -> None:
        """Update the parameters that have gradients, which may be overwritten."""
        for group in self._groups:
            group["lr"] = lr * group["lr_multiplier"]
        for optimizer in self.optimizers:
            if self._train.swarm_beta1:  # In a swarm, the outer optimizer adds momentum too.
                _set_momentum(optimizer, self._train.swarm_beta1 if self.in_swarm else self._train.beta1)
            optimizer.step()

    def floor_second_moments(self) -> None:
        """Raise each of Adam's second moments in the output head to at least the mean of all of them.

        Adam takes full-size steps even against a token that this worker's text lacks, although that gradient is tiny.
        When updates are merged, workers without a token would thus outvote the one that needs it. A larger second
        moment shrinks those steps.

        Muon needs no floor. It multiplies the gradients of all tokens by the same matrix, so a tiny one stays small.
        """
        heads = {parameter for group in self._groups if group.get("is_head") for parameter in group["params"]}
        for optimizer, parameter in self._slots:
            moments = optimizer.state[parameter].get("exp_avg_sq")
            if parameter in heads and moments is not None:
                moments.clamp_(min=moments.mean())

    def state(self, *, copy: bool = False) -> Tensors:
        """Return the vectors that `load_state` needs to resume bit for bit.

        The moments are read one tensor at a time while they are written, so save them before the next step. With
        `copy`, they are copied to main memory now, and any thread may save them until the next such call.

        Raises:
            ModelMismatch: If an optimizer keeps something else than tensors and numbers.
        """
        states = []
        vectors: dict[str, list[Tensor]] = {}
        for optimizer, parameter in self._slots:
            entries = dict(optimizer.state[parameter])
            for key, value in entries.items():
                if isinstance(value, Tensor) and value.dtype in DTYPES:
                    is_on_device = value in self.parked if self.parked else value.device == parameter.device
                    saved = _SavedTensor(tuple(value.shape), DTYPES[value.dtype], is_on_device)
                    vectors.setdefault(saved.vector, []).append(value.detach().contiguous())
                    entries[key] = saved
                elif not isinstance(value, Scalar):
                    raise ModelMismatch(
                        f"the state {key!r} of {type(optimizer).__name__} cannot be saved, because it is neither a "
                        f"number nor a tensor of {', '.join(DTYPES.values())}."
                    )
            states.append(entries)

        # Some optimizers keep a step count or an adapted learning rate in their groups.
        groups = [{key: value for key, value in group.items() if type(value) in (int, float)} for group in self._groups]
        index = _Index(self._shapes, self._owners, states, groups, self.in_swarm)
        arrays = {key: self._concatenate(key, tensors, copy=copy) for key, tensors in vectors.items()}
        encoded = msgspec.msgpack.encode(index)
        return {INDEX_KEY: np.frombuffer(blake3(encoded).digest() + encoded, np.uint8), **arrays}

    def _concatenate(self, key: str, tensors: list[Tensor], *, copy: bool) -> npt.NDArray[Any] | LazyTensor:
        dtype = np.dtype(DTYPES[tensors[0].dtype])
        size = sum(tensor.numel() for tensor in tensors)
        if not copy:
            return LazyTensor(dtype, (size,), partial(map, _read_tensor, tensors))
        # Writing to new memory takes several times as long, so it is reused.
        if key not in self._copies or len(self._copies[key]) != size:
            self._copies[key] = np.empty(size, dtype)
        download(tensors, self._copies[key])
        return self._copies[key]

    def load_state(self, state: State) -> bool:
        """Resume from `state()`, ignoring unknown keys. The vectors are read in slices, so they may be on disk.

        `Optimizer.load_state_dict` would convert all moments to float32.

        Returns:
            False if nothing was loaded, because other optimizers have saved the state. The plan may choose others
            at each start.

        Raises:
            InvalidData: If the state is damaged or belongs to a different model.
        """
        index = self._read_index(state)
        if index.owners != self._owners:
            return False
        starts = Counter[str]()
        for (optimizer, parameter), entries in zip(self._slots, index.states, strict=True):
            optimizer.state[parameter] = dict(entries)
            for key, saved in entries.items():
                if isinstance(saved, _SavedTensor):
                    start = starts[saved.vector]
                    stop = start + math.prod(saved.shape)
                    device = parameter.device if saved.is_on_device else "cpu"
                    values = torch.tensor(state[saved.vector][start:stop], device=device)
                    optimizer.state[parameter][key] = values.view(saved.shape)
                    starts[saved.vector] = stop
        for group, numbers in zip(self._groups, index.groups, strict=True):
            group.update(numbers)
        self.in_swarm = index.in_swarm
        return True

    def _read_index(self, state: State) -> _Index:
        try:
            data = state[INDEX_KEY][:].tobytes()
            encoded = data[INDEX_HASH_BYTES:]
            # Only an optimizer knows which keys and shapes are right, and it would fail on others after every restart.
            if not data.startswith(blake3(encoded).digest()):
                raise ValueError("wrong hash")
            index = msgspec.msgpack.decode(encoded, type=_Index)
        except (KeyError, msgspec.MsgspecError, ValueError) as error:
            raise InvalidData(f"the saved training state is damaged: it has no valid index ({error})") from error
        if index.shapes != self._shapes or len(index.groups) != len(self._groups):
            raise InvalidData("the saved training state may be from another run: it has other parameters or optimizers")
        tensors = [saved for entries in index.states for saved in entries.values() if isinstance(saved, _SavedTensor)]
        sizes = Counter[str]()
        for saved in tensors:
            sizes[saved.vector] += math.prod(saved.shape)
        check_state(state, {saved.vector: ((sizes[saved.vector],), np.dtype(saved.dtype).type) for saved in tensors})
        return index


def _set_momentum(optimizer: Optimizer, momentum: float) -> None:
    for group in optimizer.param_groups:
        if "betas" in group:
            group["betas"] = (momentum, *group["betas"][1:])
        elif group.get("momentum") or isinstance(optimizer, Muon):  # Others keep no buffer for a momentum of 0.
            group["momentum"] = momentum


def _read_tensor(tensor: Tensor) -> npt.NDArray[Any]:
    return tensor.flatten().cpu().numpy()
