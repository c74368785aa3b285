"""The optimizer's options for each parameter. This module does not need torch."""

from __future__ import annotations

from typing import NamedTuple

from spikemesh.lm.model.config import ModelConfig
from spikemesh.lm.model.layout import EMBEDDING, Role
from spikemesh.lm.train.config import TrainConfig
from spikemesh.utils.coordinates import LrMultiplier


class ParamGroup(NamedTuple):
    """The optimizer options that a group of parameters shares."""

    lr_multiplier: float
    weight_decay: float
    allows_muon: bool = False
    """Whether Muon updates these parameters if the config chooses it. Their last two axes must be matrices."""


def get_param_group(name: str, config: ModelConfig, train_config: TrainConfig) -> ParamGroup:
    """Return the options of the parameter `name`. Only matrices decay and allow Muon. The output head is one."""
    layout = config.layout
    if name == EMBEDDING:
        return ParamGroup(train_config.embedding_lr_mult, 0.0)
    if name not in layout.matrices:
        return ParamGroup(1.0, 0.0)
    matrix = layout.matrices[name]
    multiplier = train_config.head_lr_mult if matrix.role is Role.HEAD else 1.0
    if matrix.role is Role.OUT:  # Every layer adds to the residual stream, so their changes add up.
        multiplier /= config.num_layers**train_config.depth_lr_exponent
    if train_config.lr_base_fan_in:  # As in muP, a wider layer needs smaller steps for the same change in its output.
        multiplier *= train_config.lr_base_fan_in / matrix.fan_in
    return ParamGroup(multiplier, train_config.weight_decay, allows_muon=True)


def list_lr_multipliers(config: ModelConfig, train_config: TrainConfig) -> list[LrMultiplier]:
    """Return the relative learning rate of each tensor of the flat parameter vector."""
    multipliers = []
    start = 0
    for spec in config.layout.tensor_specs():
        stop = start + spec.num_coordinates
        group = get_param_group(spec.name, config, train_config)
        multipliers.append(LrMultiplier(slice(start, stop), group.lr_multiplier))
        start = stop
    return multipliers
