"""Sort the entries of a model's state dict into trainable parameters, frozen parameters, tied names and buffers.

`attach` treats each kind differently. Updates change the trainable parameters, while buffers and frozen parameters are
averaged or only compared. All workers must use the same names, so wrappers such as DDP are removed from them.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

WRAPPED_CHILDREN = ("_orig_mod", "_checkpoint_wrapped_module")
"""The attributes in which `torch.compile` and activation checkpointing keep the module that they wrap."""


@dataclass(frozen=True)
class Buffer:
    """The location of a buffer. Modules often replace their buffers, so the tensor itself cannot be kept."""

    module: nn.Module
    attribute: str

    @property
    def tensor(self) -> Tensor:
        return self.module.get_buffer(self.attribute)

    @property
    def has_values(self) -> bool:
        """Whether the buffer is now a tensor with a shape and values. Otherwise spikemesh ignores it."""
        tensor = getattr(self.module, self.attribute, None)
        if not isinstance(tensor, Tensor) or nn.parameter.is_lazy(tensor):
            return False
        return not (tensor.is_meta or tensor.is_nested or tensor.is_mkldnn)


@dataclass(frozen=True)
class ModelTensors:
    """A model's tensors, under the names that they have without wrappers such as DDP and `torch.compile`.

    Attributes:
        trainable: The parameters that require gradients and belong to an optimizer, sorted by name.
        frozen: All other parameters.
        tied: Maps each further name of a shared parameter to its alphabetically first name.
        buffers: The persistent buffers, except for `masks`.
        transients: The buffers that are not persistent, and so not in the state dict.
        masks: The masks of `torch.nn.utils.prune`, by the name of the trainable parameter that they belong to.
    """

    trainable: dict[str, Tensor] = field(default_factory=dict)
    frozen: dict[str, Tensor] = field(default_factory=dict)
    tied: dict[str, str] = field(default_factory=dict)
    buffers: dict[str, Buffer] = field(default_factory=dict)
    transients: dict[str, Buffer] = field(default_factory=dict)
    masks: dict[str, Buffer] = field(default_factory=dict)

    @classmethod
    def from_model(cls, model: nn.Module, optimizers: Sequence[Optimizer]) -> ModelTensors:
        """List the tensors of `model`.

        Raises:
            ValueError: If the optimizers do not train this model, or if a parameter cannot be shared.
        """
        optimized = {id(p): p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
        tensors = cls()
        tensors._add_parameters(model, optimized_ids=optimized.keys())
        tensors._add_buffers(model)
        known_ids = {id(parameter) for parameter in (tensors.trainable | tensors.frozen).values()}
        foreign = [p for p in optimized.values() if id(p) not in known_ids and p.requires_grad]
        if foreign:
            raise ValueError(
                f"the optimizer has a parameter of shape {[*foreign[0].shape]} that is not in the model. Pass a module "
                "that contains everything that you train, such as nn.ModuleList([encoder, head]). With FSDP2, create "
                "the optimizer after calling fully_shard"
            )
        if not tensors.trainable:
            raise ValueError("there is nothing to train: none of the optimizer's parameters requires a gradient")
        return tensors

    def list_current_buffers(self, model: nn.Module) -> dict[str, Buffer]:
        """Return what `buffers` would be now. A module may create a buffer in its first forward pass."""
        current = ModelTensors(trainable=self.trainable)
        current._add_buffers(model)
        return current.buffers

    def _add_parameters(self, model: nn.Module, optimized_ids: Container[int]) -> None:
        parameters = {
            prefix + attribute: parameter
            for prefix, module in _iter_modules(model)
            for attribute, parameter in module.named_parameters(recurse=False, remove_duplicate=False)
        }
        first_names: dict[int, str] = {}
        for name, parameter in sorted(parameters.items()):
            _check_parameter(name, parameter)
            first_name = first_names.setdefault(id(parameter), name)
            if first_name != name:
                self.tied[name] = first_name
            elif parameter.requires_grad and id(parameter) in optimized_ids and parameter.numel():
                self.trainable[name] = parameter
            else:
                self.frozen[name] = parameter

    def _add_buffers(self, model: nn.Module) -> None:
        for prefix, module in _iter_modules(model):
            for attribute, _ in module.named_buffers(recurse=False, remove_duplicate=False):
                buffer = Buffer(module, attribute)
                # Pruning replaces `weight` by the parameter `weight_orig` and the buffer `weight_mask`.
                pruned = f"{prefix}{attribute.removesuffix('_mask')}_orig"
                if not buffer.has_values:
                    continue
                if attribute.endswith("_mask") and pruned in self.trainable:
                    self.masks[pruned] = buffer
                elif attribute in module._non_persistent_buffers_set:
                    self.transients[prefix + attribute] = buffer
                else:
                    self.buffers[prefix + attribute] = buffer


def unwrap(module: nn.Module) -> nn.Module:
    """Remove the wrappers around `module`, such as DDP and `torch.compile`."""
    if isinstance(module, nn.parallel.DistributedDataParallel | nn.DataParallel):
        return unwrap(module.module)
    children = dict(module.named_children())
    if "_fsdp_wrapped_module" in children:
        raise ValueError("FullyShardedDataParallel is not supported. Use torch.distributed.fsdp.fully_shard (FSDP2)")
    for name in WRAPPED_CHILDREN:
        if name in children:
            return unwrap(children[name])
    return module


def _iter_modules(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield every module with its state dict prefix. Unlike `named_children`, this repeats a shared module."""
    module = unwrap(module)
    yield prefix, module
    for name, child in module._modules.items():
        if child is not None:
            yield from _iter_modules(child, f"{prefix}{name}.")


def _check_parameter(name: str, parameter: Tensor) -> None:
    if nn.parameter.is_lazy(parameter):
        raise ValueError(f"{name} belongs to a lazy module and has no shape yet. Run one forward pass before attaching")
    if parameter.is_meta:
        raise ValueError(f"{name} is on the meta device and has no values. Load or initialize it before attaching")
    if parameter.is_complex() or parameter.layout != torch.strided:
        raise ValueError(f"{name} is complex or sparse. Store it as a dense real tensor, as in torch.view_as_real")
