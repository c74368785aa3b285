"""The built-in model's parameters, in the form that a `Mirror` copies them from and to their device."""

from __future__ import annotations

from torch import Tensor, nn

from spikemesh.lm.train.accumulation import explain_out_of_memory


class DeviceWeights:
    """A `MirroredModel` whose parameters are ordered as in `ParameterVector`."""

    def __init__(self, model: nn.Module) -> None:
        self.trainable: dict[str, Tensor] = dict(sorted(model.named_parameters()))
        self._stash: dict[str, Tensor] = {}

    def read(self, name: str) -> Tensor:
        return self.trainable[name].detach().cpu()

    def write(self, name: str, values: Tensor) -> None:
        self.trainable[name].detach().copy_(values)

    def stash(self) -> None:
        """Copy the weights on their device. Between steps, the gradients have left exactly that much room."""
        with explain_out_of_memory():
            self._stash = {name: values.detach().clone() for name, values in self.trainable.items()}

    def unstash(self) -> None:
        for name, values in self._stash.items():
            self.write(name, values)
        self._stash = {}
