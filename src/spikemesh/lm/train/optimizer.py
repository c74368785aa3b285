"""The inner optimizer: Muon for the matrices and AdamW for the other parameters, or AdamW for all of them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.optim.adamw import adamw

from spikemesh.diloco.outer.optimizer import State, check_state
from spikemesh.diloco.staging import download
from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.newton_schulz import normalize_, orthogonalize
from spikemesh.lm.train.param_groups import ParamGroup
from spikemesh.swarm.codec import LazyTensor, Tensors

EPSILON = 1e-8
DTYPES: dict[torch.dtype, np.dtype[Any]] = {torch.float32: np.dtype(np.float32), torch.float16: np.dtype(np.float16)}


class HalfMomentum:
    """Muon's momentum of one parameter, in two bytes per weight. In float32, `10b` would not fit its memory.

    Gradients are often too small for float16, so each matrix is stored divided by its Frobenius norm.
    """

    def __init__(self, parameter: Tensor) -> None:
        self.directions = torch.zeros_like(parameter, dtype=torch.float16)
        self.norms = parameter.new_zeros((*parameter.shape[:-2], 1, 1))

    def advance(self, gradient: Tensor, beta: float) -> Tensor:
        """Average `gradient` into the momentum. Return the Nesterov momentum, which overwrites `gradient`."""
        momentum = self.directions * self.norms  # in float32
        momentum.lerp_(gradient, 1 - beta)
        gradient.lerp_(momentum, beta)
        self.norms.copy_(normalize_(momentum))
        self.directions.copy_(momentum)
        return gradient


class InnerOptimizer:
    """Muon (Jordan et al. 2024) and AdamW (Loshchilov and Hutter 2019) with per-tensor learning rates, for any model.

    Muon orthogonalizes the Nesterov momentum of each matrix in the last two axes of a parameter, so it treats a
    block-sparse matrix block by block. AdamW uses PyTorch's fused kernel. This class replaces those of `torch.optim`,
    whose constructors import PyTorch's compiler (140 MB and one second). Decision 078 has the other reasons.

    Args:
        parameters: The float32 parameters by name, all on one device.
        groups: The options of each parameter, by its name.
        train_config: Chooses the optimizer, and gives the options that all parameters share.
        half: Whether Muon's matrix products use float16.
    """

    def __init__(
        self,
        parameters: Mapping[str, Tensor],
        groups: Mapping[str, ParamGroup],
        train_config: TrainConfig,
        *,
        half: bool = False,
    ) -> None:
        self._train_config = train_config
        self._half = half
        self._parameters = dict(sorted(parameters.items()))
        self._groups: dict[ParamGroup, list[str]] = {}
        self.exp_avg: dict[str, Tensor] = {}
        self.exp_avg_sq: dict[str, Tensor] = {}
        """AdamW's first and second moments of the gradient, by parameter name."""
        self._momenta: dict[str, HalfMomentum] = {}
        self._vectors: dict[str, list[Tensor]] = {}
        """For each key of `state()`, such as `adam.exp_avg`, the tensors that are concatenated under it."""
        self._copies: dict[str, npt.NDArray[Any]] = {}
        for name, values in self._parameters.items():
            self._groups.setdefault(groups[name], []).append(name)
            if self._uses_muon(groups[name]):
                momentum = HalfMomentum(values)
                self._momenta[name] = momentum
                buffers = {"muon.directions": momentum.directions, "muon.norms": momentum.norms}
            else:
                self.exp_avg[name] = torch.zeros_like(values)
                self.exp_avg_sq[name] = torch.zeros_like(values)
                buffers = {"adam.exp_avg": self.exp_avg[name], "adam.exp_avg_sq": self.exp_avg_sq[name]}
            for key, buffer in buffers.items():
                self._vectors.setdefault(key, []).append(buffer)
        self.num_steps = 0
        self.in_swarm = False
        """Whether other workers train too. While True, a nonzero `swarm_beta1` in the config replaces `beta1`."""

    def _uses_muon(self, group: ParamGroup) -> bool:
        return group.allows_muon and self._train_config.optimizer == "muon"

    def reset(self) -> None:
        """Clear the moments and the step count."""
        for buffers in self._vectors.values():
            for buffer in buffers:
                buffer.zero_()
        self.num_steps = 0

    def floor_second_moments(self, name: str) -> None:
        """Raise each second moment of the output head `name` to at least the mean of all of them, if it has any.

        Adam takes full-size steps even against a token that this worker's text lacks, although that gradient is tiny.
        When updates are merged, workers without a token would thus outvote the one that needs it. A larger second
        moment shrinks those steps. Decision 060 has the experiments.

        Muon needs no floor. It multiplies the gradients of all tokens by the same matrix, so a tiny one stays small.
        """
        if name in self.exp_avg_sq:
            moments = self.exp_avg_sq[name]
            moments.clamp_(min=moments.mean())

    @torch.no_grad()
    def step(self, lr: float) -> None:
        """Update the parameters that have gradients. The gradients may be overwritten, and are then cleared."""
        beta1 = self._train_config.beta1
        if self.in_swarm and self._train_config.swarm_beta1:  # The outer optimizer adds momentum too.
            beta1 = self._train_config.swarm_beta1
        for group, names in self._groups.items():
            gradients = {name: grad for name in names if (grad := self._parameters[name].grad) is not None}
            if gradients:
                take_step = self._step_muon if self._uses_muon(group) else self._step_adamw
                take_step(gradients, lr * group.lr_multiplier, beta1, group.weight_decay)
        self.num_steps += 1
        for values in self._parameters.values():
            values.grad = None

    def _step_muon(self, gradients: Mapping[str, Tensor], lr: float, beta1: float, weight_decay: float) -> None:
        for name, gradient in gradients.items():  # One tensor at a time, which bounds the temporary memory.
            values = self._parameters[name]
            nesterov_momentum = self._momenta[name].advance(gradient, beta1)
            if weight_decay:
                values.mul_(1 - lr * weight_decay)
            # The entries of an orthogonal matrix have a root mean square of 1 / sqrt(its longer side).
            step_size = lr * self._train_config.muon_step_rms * math.sqrt(max(values.shape[-2:]))
            values.sub_(orthogonalize(nesterov_momentum, half=self._half), alpha=step_size)

    def _step_adamw(self, gradients: Mapping[str, Tensor], lr: float, beta1: float, weight_decay: float) -> None:
        parameters = [self._parameters[name] for name in gradients]
        # The kernel wants one step count per tensor on the device. Copying each of them there would wait for it.
        step_counts = torch.full((len(gradients),), self.num_steps, dtype=torch.float32, device=parameters[0].device)
        adamw(
            parameters,
            [*gradients.values()],
            [self.exp_avg[name] for name in gradients],
            [self.exp_avg_sq[name] for name in gradients],
            [],
            [*step_counts.unbind()],
            fused=True,
            amsgrad=False,
            maximize=False,
            lr=lr,
            beta1=beta1,
            beta2=self._train_config.beta2,
            eps=EPSILON,
            weight_decay=weight_decay,
        )

    def state(self, *, copy: bool = False) -> Tensors:
        """Return the vectors that `load_state` needs to resume bit for bit.

        The moments are read one tensor at a time while they are written, so save them before the next step. With
        `copy`, they are copied to main memory now, and any thread may save them until the next such call.
        """
        counters = np.array([self.num_steps, self.in_swarm], np.int64)
        state: dict[str, npt.NDArray[Any] | LazyTensor] = {"inner.counters": counters}
        for key, buffers in self._vectors.items():
            dtype = DTYPES[buffers[0].dtype]
            size = sum(buffer.numel() for buffer in buffers)
            if copy:
                if key not in self._copies:  # Writing to new memory takes several times as long, so it is reused.
                    self._copies[key] = np.empty(size, dtype)
                download(buffers, self._copies[key])
                state[key] = self._copies[key]
            else:
                state[key] = LazyTensor(dtype, (size,), partial(map, _read_buffer, buffers))
        return state

    def load_state(self, state: State) -> None:
        """Resume from `state()`, ignoring unknown keys. The vectors are read in slices, so they may be on disk.

        Raises:
            InvalidData: If the state is damaged or belongs to a different model.
        """
        check_state(state, {key: (vector.shape, vector.dtype.type) for key, vector in self.state().items()})
        self.num_steps, in_swarm = state["inner.counters"][0:2].tolist()
        self.in_swarm = bool(in_swarm)
        for key, buffers in self._vectors.items():
            start = 0
            for buffer in buffers:
                stop = start + buffer.numel()
                buffer.copy_(torch.tensor(state[key][start:stop]).view_as(buffer))
                start = stop


def _read_buffer(buffer: Tensor) -> npt.NDArray[Any]:
    return buffer.flatten().cpu().numpy()
