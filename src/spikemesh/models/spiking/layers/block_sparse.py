"""Block-sparse linear layers: a fixed shuffle of the inputs, followed by a block-diagonal matrix.

The layers keep their input's memory format. A tensor [length, batch, features] is *feature-major* if the features are
outermost in memory. A shuffle then copies whole blocks of memory, and each group reads one contiguous matrix.

Shapes: G groups, I inputs, O outputs, T tokens (all leading axes together).
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from spikemesh.models.spiking.layers.connectivity import sample_permutation
from spikemesh.models.spiking.layers.memory_format import is_feature_major


class BlockSparseLinear(nn.Module):
    """A linear layer without bias that has 1 / G of the weights, and of the arithmetic, of `nn.Linear`.

    The layer shuffles its inputs by a fixed random permutation, and splits inputs and outputs into G groups. Each
    output group reads one input group:

        y[..., g, :] = x[..., permutation].unflatten(-1, (G, I / G))[..., g, :] @ weight[g]

    The shuffle lets information cross between the groups of successive layers, as in ShuffleNet (Zhang et al. 2018) and
    Monarch matrices (Dao et al. 2022). The product is one `torch.bmm`, so the layer needs no sparse kernels, and works
    on any device and under `torch.autocast`. The inputs need not be spikes. Second derivatives and the transforms of
    `torch.func` are not supported.

    Example:
        >>> layer = BlockSparseLinear(64, 256, num_groups=16)
        >>> layer(torch.rand(10, 64)).shape, layer.weight.shape
        (torch.Size([10, 256]), torch.Size([16, 4, 16]))

    Args:
        in_features: The number of inputs, I.
        out_features: The number of outputs, O.
        num_groups: The number of blocks, G. It must divide both I and O.
        seed: The seed of the permutation, which is the same on every machine. `load_state_dict` restores it. None
            turns the shuffle off. Use None if several layers read one input that you pass through `Shuffle` yourself.

    Attributes:
        weight: The blocks [G, I / G, O / G], initialized as `nn.Linear` initializes a layer with I / G inputs.

    Raises:
        ValueError: `num_groups` does not divide `in_features` and `out_features`.
    """

    def __init__(self, in_features: int, out_features: int, num_groups: int, *, seed: int | None = 0) -> None:
        super().__init__()
        if min(in_features, out_features, num_groups) < 1 or in_features % num_groups or out_features % num_groups:
            raise ValueError(
                "in_features and out_features must be positive multiples of num_groups, "
                f"got {in_features}, {out_features} and {num_groups}"
            )
        self.in_features = in_features
        self.out_features = out_features
        self.num_groups = num_groups
        self.shuffle = None if seed is None else Shuffle(in_features, seed=seed)
        self.weight = nn.Parameter(torch.empty(num_groups, in_features // num_groups, out_features // num_groups))
        self.reset_parameters()

    def reset_parameters(self) -> None:
        """Draw new weights uniformly from the range ±1 / sqrt(I / G)."""
        bound = 1 / math.sqrt(self.weight.shape[1])
        nn.init.uniform_(self.weight, -bound, bound)

    def forward(self, x: Tensor) -> Tensor:
        """Map `x` [..., I] to [..., O]. Raise `ValueError` if its last axis has another size."""
        if x.shape[-1:] != (self.in_features,):
            raise ValueError(f"expected {self.in_features} input features, got a tensor {[*x.shape]}")
        if self.shuffle is not None:
            x = self.shuffle(x)
        leading_shape = x.shape[:-1]
        # The output gets the memory format of the input, so that the CPU's neuron kernels need no transposes.
        feature_major = _has_features_outermost(x)
        groups = x.to(get_compute_dtype(x)).movedim(-1, 0).reshape(*self.weight.shape[:2], -1)
        dtype = get_compute_dtype(self.weight)
        y: Tensor = _BlockProduct.apply(self.weight, groups, dtype, feature_major)  # type: ignore[no-untyped-call]
        if feature_major:
            return y.reshape(self.out_features, *leading_shape).movedim(0, -1)
        return y.permute(2, 0, 1).reshape(*leading_shape, self.out_features)

    def to_matrix(self) -> Tensor:
        """Return the dense matrix [O, I] for which `self(x)` equals `F.linear(x, matrix)`."""
        matrix: Tensor = torch.block_diag(*self.weight.mT)  # type: ignore[no-untyped-call]
        return matrix if self.shuffle is None else matrix[:, self.shuffle.inverse]

    def _save_to_state_dict(self, destination: dict[str, Any], prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        if self.shuffle is not None:
            destination[f"{prefix}seed"] = torch.tensor(self.shuffle.seed, device="cpu")

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any) -> None:
        """Load the seed too, because weights are meaningless under another permutation."""
        if self.shuffle is not None and (seed := state_dict.pop(f"{prefix}seed", None)) is not None:
            self.shuffle = Shuffle(self.in_features, seed=int(seed))
        super()._load_from_state_dict(state_dict, prefix, *args)

    def extra_repr(self) -> str:
        return f"in_features={self.in_features}, out_features={self.out_features}, num_groups={self.num_groups}"


class _BlockProduct(torch.autograd.Function):
    """Multiplies `weight` [G, I / G, O / G] in `dtype` by an input [G, I / G, T], giving [G, O / G, T].

    Autograd could derive the backward pass, but would not keep the memory format of the input's gradient.
    """

    @staticmethod
    def forward(ctx: Any, weight: Tensor, x: Tensor, dtype: torch.dtype, feature_major: bool) -> Tensor:
        blocks = weight.to(dtype)
        ctx.save_for_backward(blocks, x)
        ctx.feature_major = feature_major
        ctx.weight_dtype = weight.dtype
        return _multiply(blocks.mT, x, feature_major)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        blocks, x = ctx.saved_tensors
        grad_weight = _bmm(x, grad.mT).to(ctx.weight_dtype) if ctx.needs_input_grad[0] else None
        grad_x = _multiply(blocks, grad, ctx.feature_major) if ctx.needs_input_grad[1] else None
        return grad_weight, grad_x, None, None


def _multiply(matrices: Tensor, x: Tensor, feature_major: bool) -> Tensor:
    """Return `matrices @ x`. In memory, the tokens (the last axis) are innermost only if `feature_major`."""
    return _bmm(matrices, x) if feature_major else _bmm(x.mT, matrices.mT).mT


def _bmm(left: Tensor, right: Tensor) -> Tensor:
    """Compute `torch.bmm`, but elementwise if the inner size is 1.

    On CUDA, torch sends such a product to Triton, which fails on a machine without a C compiler.
    """
    return (left * right).contiguous() if left.shape[2] == 1 else torch.bmm(left, right)


class Shuffle(nn.Module):
    """Permutes the last axis by a fixed random permutation: y = x[..., permutation].

    Under `torch.autocast`, the output has the autocast dtype, so that all layers that read it share one converted copy.

    Args:
        size: The length of the last axis.
        seed: The seed of the permutation.
        name: Shuffles with different names have independent permutations.
    """

    def __init__(self, size: int, *, seed: int = 0, name: str = "") -> None:
        super().__init__()
        self.size = size
        self.seed = seed
        # These are not buffers, because `to_empty` would erase buffers that no state dict restores.
        self.permutation = torch.from_numpy(sample_permutation(size, seed=seed, name=name))
        self.inverse = self.permutation.argsort()
        self._indices_by_device: dict[torch.device, tuple[Tensor, Tensor]] = {}

    def forward(self, x: Tensor) -> Tensor:
        """Shuffle `x` [..., size], keeping its memory format. Raise `ValueError` if its last axis has another size."""
        if x.shape[-1:] != (self.size,):
            raise ValueError(f"expected a tensor [..., {self.size}], got {[*x.shape]}")
        y: Tensor = _Permute.apply(x.to(get_compute_dtype(x)), *self.get_indices(x.device))  # type: ignore[no-untyped-call]
        return y

    def get_indices(self, device: torch.device) -> tuple[Tensor, Tensor]:
        """Return the permutation and its inverse. They are copied to each device only once."""
        if device not in self._indices_by_device:
            self._indices_by_device[device] = self.permutation.to(device), self.inverse.to(device)
        return self._indices_by_device[device]

    def extra_repr(self) -> str:
        return f"{self.size}, seed={self.seed}"


class _Permute(torch.autograd.Function):
    """Indexes the last axis. The backward pass is a gather too, where autograd would fill with zeros and scatter."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, permutation: Tensor, inverse: Tensor) -> Tensor:
        ctx.inverse = inverse
        return _gather(x, permutation)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None, None]:
        return _gather(grads[0], ctx.inverse), None, None


def _gather(x: Tensor, indices: Tensor) -> Tensor:
    if _has_features_outermost(x):
        return x.movedim(-1, 0).index_select(0, indices).movedim(0, -1)
    return x.index_select(-1, indices)


def _has_features_outermost(x: Tensor) -> bool:
    return x.ndim == 3 and is_feature_major(x)


def get_compute_dtype(x: Tensor) -> torch.dtype:
    """Return the dtype to which `torch.autocast` would convert `x` for a matrix product."""
    device = "cpu" if x.is_meta else x.device.type  # `meta` has no autocast, but is used to count memory under it.
    is_enabled = torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_enabled and x.dtype != torch.float64 else x.dtype
