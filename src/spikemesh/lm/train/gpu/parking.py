"""Move a trainer's tensors from its GPU to main memory for the length of a pause.

Each tensor keeps its identity, and only its data moves. The module, the optimizers and the learner therefore need not
know, and the learner can go on merging and sending the weights.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from torch import Tensor, nn

from spikemesh.lm.train.step import TrainingStep
from spikemesh.utils.system.memory import release_freed_memory


class Parking:
    """Parks the weights, the optimizers' state, the carried states and whatever tensors the modules have cached."""

    def __init__(self, step: TrainingStep) -> None:
        self._step = step
        self._parked: list[Tensor] = []

    @property
    def is_parked(self) -> bool:
        return bool(self._parked)

    def park(self) -> None:
        step = self._step
        step.model.module.zero_grad()
        step.model.release()
        attributes = [vars(module) for module in step.model.module.modules()]
        states = [optimizer.state for optimizer in step.optimizer.optimizers]
        for tensor in _iter_tensors([attributes, states, list(step.carried_states)]):
            if tensor.device.type == step.model.plan.device:
                tensor.data = tensor.data.cpu()
                self._parked.append(tensor)
        step.optimizer.parked = set(self._parked)

    def unpark(self) -> None:
        """Move everything back. If that runs out of memory, a later call continues."""
        if not self._parked:
            return
        step = self._step
        for tensor in self._parked:
            tensor.data = tensor.data.to(step.model.plan.device)
        for module in step.model.module.modules():
            if isinstance(module, nn.RNNBase):  # cuDNN wants its weights in one block of memory.
                module.flatten_parameters()
        self._parked = []
        step.optimizer.parked = set()
        release_freed_memory()


def _iter_tensors(value: object) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _iter_tensors(item)
