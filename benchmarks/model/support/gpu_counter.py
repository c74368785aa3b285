"""Count what a training step would ask of a GPU, by running it on torch's `meta` device, which has shapes but no data.

The counts err on the high side:

- An operator reads each input and writes each output at least once. No cache helps, except within a matrix product.
- One operator can be several CUDA launches. `_count_launches` has upper bounds, which no profiler has confirmed.
- torch has no `foreach` path for `meta`, so the norm of the gradient counts launches for each tensor.

The counted step does not overflow fp16, which would repeat it. The launches of Triton kernels are only recorded here,
and `kernel_counts.py` counts what they do.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from spikemesh.lm.train.accumulation import GradientAccumulator
from spikemesh.lm.train.tbptt import TBPTTRunner, stream_batches
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.model.support.gpu_speed import Cost, add_costs
from benchmarks.model.support.kernel_launches import Launch, replace_kernels
from spikemesh.lm.train.config import TrainConfig
from spikemesh.lm.train.device import DevicePlan, make_optimizer
from spikemesh.lm.train.optimizer import InnerOptimizer
from spikemesh.models.spiking.model import ModelConfig, SpikeMeter, SpikingLM

ALLOCATIONS = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"}
FILLS = {"zeros", "zeros_like", "new_zeros", "ones", "ones_like", "new_ones", "full", "full_like", "new_full"}
FILLS |= {"zero_", "fill_", "arange", "scalar_tensor"}
COPIES = {"_to_copy", "copy_"}
GATHERS = {"embedding", "index_select", "gather", "index"}
PRODUCTS = {"mm", "bmm", "addmm", "addmm_", "baddbmm", "baddbmm_"}
ATTENTION_PRODUCTS = {
    "_scaled_dot_product_efficient_attention": 2,
    "_scaled_dot_product_efficient_attention_backward": 5,
}
"""The matrix products in the baseline's attention. Its backward pass computes the scores again."""
SCATTERS = {"scatter", "scatter_add", "index_add", "slice_backward", "select_backward", "constant_pad_nd"}
SORTS = {"sort", "embedding_dense_backward", "index_put", "index_put_", "_index_put_impl_"}

MAX_LIBRARY_LAUNCHES = 24
"""The bound for an operator that sorts or solves. Each pass of a radix sort is a few launches."""
TENSORS_PER_LAUNCH = 24
ELEMENTS_PER_LAUNCH = 320 * 65536
"""One launch of an operator on lists takes at least this many tensors from each list, or this many elements."""

Costs = dict[str | Launch, Cost]
"""The work of a step, by the name of the operator or by the launch of a Triton kernel."""


class StepCounts(NamedTuple):
    """The result of `count_step`."""

    costs: Costs
    peak_bytes: int
    """The peak of live tensors, including weights and moments. This omits the CUDA context and fragmentation."""


def count_step(
    config: ModelConfig, train_config: TrainConfig, plan: DevicePlan, *, has_triton: bool = True
) -> StepCounts:
    """Count one whole step of the trainer with `plan`, whose device is ignored.

    Without the fused kernels, a GPU still runs the neurons as a Triton kernel if it `has_triton`.

    Raises:
        RuntimeError: An operator mixed tensors of the device with tensors of the CPU.
    """
    plan = replace(plan, device="meta")
    train_config = train_config.replace(grad_clip=0.5)  # The gradient's norm reads as 1, and so is clipped.
    with OperationCounter() as counter, replace_kernels(counter.record, has_triton=has_triton):
        with torch.device("meta"):
            model = SpikingLM(config)
        optimizer = make_optimizer(model, train_config, plan)
        # Only the first step copies constants to the device, and a short one does that too.
        _take_step(model, optimizer, train_config.replace(batch_size=1, seq_len=2), plan)
        counter.costs.clear()
        _take_step(model, optimizer, train_config, plan)
    return StepCounts(counter.costs, counter.peak_bytes)


def _take_step(model: SpikingLM, optimizer: InnerOptimizer, train_config: TrainConfig, plan: DevicePlan) -> None:
    """Do what `Trainer.train_step` does on the device."""
    text = np.zeros(2 * train_config.seq_len + 2, np.uint8)
    batches = stream_batches(text, model.config.tokenizer, train_config, seed=0)
    runner = TBPTTRunner(batches, train_config, accumulator=GradientAccumulator(plan))
    with SpikeMeter(model) as meter:
        runner.train_step(model, optimizer, 0, train_config.learning_rate)
    _ = meter.mean_rate


def count_optimizer_flops(config: ModelConfig, train_config: TrainConfig, plan: DevicePlan) -> int:
    """Return the floating-point operations of the matrix products in one step of the optimizer. AdamW has none."""
    with torch.device("meta"):
        model = SpikingLM(config)
    optimizer = make_optimizer(model, train_config, replace(plan, device="meta"))
    for values in model.parameters():
        values.grad = torch.empty_like(values)
    with OperationCounter() as counter:
        optimizer.step(train_config.learning_rate)
    total = add_costs(counter.costs.values())
    return total.half_flops + total.float_flops


def count_peak_bytes(config: ModelConfig, train_config: TrainConfig, plan: DevicePlan) -> int:
    """Return the peak of live tensors in a step of two micro-batches. The second has the gradients of the first.

    The plain modules run their neurons as torch loops here, because they must also fit a GPU without Triton.
    """
    train_config = train_config.replace(batch_size=2 * plan.micro_batch)
    return count_step(config, train_config, plan, has_triton=False).peak_bytes


def extrapolate_costs(
    config: ModelConfig, train_config: TrainConfig, plan: DevicePlan, *, has_triton: bool = True
) -> Costs:
    """Return the costs of `count_step` in a time that grows with neither the blocks nor the micro-batches.

    Each further block adds the same work, and so does each further micro-batch. The exception are a few launches of
    AdamW, whose groups of parameters can depend on the depth.
    """
    num_full_parts, last_part = divmod(train_config.batch_size - 1, plan.micro_batch)
    last_part += 1

    def count(num_layers: int, num_parts: int) -> Costs:
        shorter = train_config.replace(batch_size=last_part + num_parts * plan.micro_batch)
        return count_step(config.replace(num_layers=num_layers), shorter, plan, has_triton=has_triton).costs

    def count_blocks(num_further_blocks: int) -> Costs:
        return _extrapolate(lambda num_parts: count(1 + num_further_blocks, num_parts), num_full_parts)

    return _extrapolate(count_blocks, config.num_layers - 1)


def _extrapolate(count: Callable[[int], Costs], x: int) -> Costs:
    """Evaluate the affine function `count` at `x`, from its values at 0 and 1."""
    if x <= 1:
        return count(x)
    at_zero = count(0)
    at_one = count(1)
    costs = {}
    for name in {**at_zero, **at_one}:
        pairs: Iterator[tuple[Any, Any]] = zip(at_zero.get(name, Cost()), at_one.get(name, Cost()), strict=True)
        costs[name] = Cost(*(first + x * (second - first) for first, second in pairs))
    return costs


class OperationCounter(TorchDispatchMode):
    """Treats `meta` as a GPU, and counts the operators that run within this context.

    As on a GPU, only copies and CPU tensors without axes may mix devices. Every value that the host reads is 1.

    Args:
        memory_device: The type of the device whose live tensors are counted.

    Attributes:
        costs: The costs so far.
        peak_bytes: The peak of the tensors that were created or used within this context.
    """

    def __init__(self, memory_device: str = "meta") -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.costs: Costs = {}
        self.peak_bytes = 0
        self._live_bytes = 0
        self._memory_device = memory_device
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()

    def record(self, key: str | Launch, cost: Cost) -> None:
        """Add `cost` to that of an operator or a launch."""
        self.costs[key] = add_costs([self.costs.get(key, Cost()), cost])

    def __torch_dispatch__(self, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__
        inputs = _list_tensors([args, [*kwargs.values()]])
        for x in inputs:
            # On `meta`, `torch.tensor(values, device=...)` bypasses the dispatcher, so its result is a stranger here.
            if self._track(x) and x.is_meta:
                self.record("tensor", Cost(launches=1, traffic_bytes=_count_bytes(x), synchronizations=1))
        if func.is_view or name == "_unsafe_view":
            return func(*args, **kwargs)

        if not any(x.is_meta for x in inputs):
            result = func(*args, **kwargs)
        elif name == "_local_scalar_dense":
            self.record("item", Cost(launches=1, synchronizations=1))
            return torch.ones((), dtype=args[0].dtype, device="cpu").item()
        elif name == "_to_copy" and kwargs.get("device", args[0].device).type == "cpu":
            result = torch.ones(args[0].shape, dtype=kwargs.get("dtype", args[0].dtype), device="cpu")
        elif name == "copy_" and args[0].is_cpu:
            result = args[0].fill_(1)
        elif name not in COPIES and any(x.ndim and not x.is_meta for x in inputs):
            raise RuntimeError(f"{func} mixes the devices cpu and meta")
        else:
            result = _run_on_meta(func, args, kwargs)

        outputs = _list_tensors([result])
        for x in outputs:
            self._track(x)
        if name not in ALLOCATIONS and any(x.is_meta for x in inputs + outputs):
            self.record(name, _count_operator(func, args, kwargs, outputs))
        return result

    def _track(self, x: Tensor) -> bool:
        """Count the memory of `x` until it is freed. Return whether it is new."""
        storage = x.untyped_storage()
        if storage in self._storages:
            return False
        self._storages.add(storage)
        if x.device.type == self._memory_device:
            self._allocate(storage.nbytes())
            weakref.finalize(storage, self._allocate, -storage.nbytes())
        return True

    def _allocate(self, num_bytes: int) -> None:
        self._live_bytes += num_bytes
        self.peak_bytes = max(self.peak_bytes, self._live_bytes)


_result_layouts: dict[object, tuple[torch.Size, tuple[int, ...], torch.dtype] | None] = {}
"""The shape, strides and dtype of the result of each earlier call, or None if it returned its first argument."""


def _run_on_meta(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call an operator, or reuse the layout from an equal call. Most `meta` kernels are slow Python code."""
    if "out" in kwargs or torch.Tag.inplace_view in func.tags:
        return func(*args, **kwargs)
    key = func, _describe(args), _describe([*kwargs.items()])
    if key in _result_layouts:
        layout = _result_layouts[key]
        return args[0] if layout is None else torch.empty_strided(layout[0], layout[1], dtype=layout[2], device="meta")
    result = func(*args, **kwargs)
    if isinstance(result, Tensor):
        _result_layouts[key] = None if result is args[0] else (result.shape, result.stride(), result.dtype)
    return result


def _describe(value: object) -> object:
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype, value.is_meta
    return tuple(map(_describe, value)) if isinstance(value, list | tuple) else (type(value), value)


def _count_operator(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], outputs: list[Tensor]) -> Cost:
    name = func.overloadpacket.__name__
    if not outputs:  # An operator on lists that works in place returns nothing.
        schema = zip(func._schema.arguments, args, strict=False)
        outputs = _list_tensors([value for entry, value in schema if entry.alias_info and entry.alias_info.is_write])
    inputs = _list_tensors([args, [value for key, value in kwargs.items() if key != "out"]])
    if name in FILLS:
        inputs = []
    elif name == "copy_":
        inputs = inputs[1:]
    elif name in GATHERS:  # It reads one element of its first argument for each that it writes.
        inputs = outputs + inputs[1:]
    elif name in SCATTERS:  # It first fills its result, and then writes its input there.
        inputs *= 2
    elif name in SORTS:  # It also writes and reads sorted copies or partial sums.
        inputs *= 4
    num_bytes = sum(map(_count_bytes, inputs + outputs))
    cost = Cost(launches=_count_launches(func, args), traffic_bytes=num_bytes)

    if name in COPIES and inputs[0].is_meta != outputs[0].is_meta:
        non_blocking = kwargs.get("non_blocking", any(args[2:]))
        return cost._replace(synchronizations=int(outputs[0].is_cpu or not non_blocking))
    if name in PRODUCTS:
        return add_costs([cost, _count_product(*inputs[-2:])])
    if name in ATTENTION_PRODUCTS:  # A product has 2 * length FLOP per element, of which a causal mask skips half.
        return cost._replace(half_flops=ATTENTION_PRODUCTS[name] * args[0].numel() * args[0].shape[-2])
    if name == "linalg_solve_triangular":
        return cost._replace(float_flops=args[0].numel() * args[1].shape[-1])
    is_transpose = name in (*COPIES, "clone") and _find_innermost_axis(inputs[0]) != _find_innermost_axis(outputs[0])
    is_inner_gather = name == "index_select" and args[1] % args[0].ndim == _find_innermost_axis(args[0])
    return cost._replace(uncoalesced_bytes=num_bytes) if is_transpose or is_inner_gather else cost


def _count_launches(func: Any, args: Sequence[Any]) -> float:
    """Return an upper bound of an operator's CUDA launches, including memsets and copies."""
    name = func.overloadpacket.__name__
    if name.startswith(("_foreach", "_fused")):
        num_elements: int = sum(x.numel() for x in args[0])
        return 3 + len(args[0]) / TENSORS_PER_LAUNCH + num_elements / ELEMENTS_PER_LAUNCH
    if name in ("cat", "stack"):  # At worst, each input is copied by itself.
        return len(args[0])
    if name in SORTS or name.startswith("linalg_solve"):
        return MAX_LIBRARY_LAUNCHES
    if name in FILLS or name in COPIES or name in GATHERS or name == "bmm" or torch.Tag.pointwise in func.tags:
        return 1
    return 2  # Reductions and `mm` may combine partial sums, and scatters first copy or fill their result.


def _count_product(left: Tensor, right: Tensor) -> Cost:
    """Count the arithmetic of a matrix product, and the copy that torch makes of an operand that cuBLAS cannot read."""
    flops = 2 * left.numel() * right.shape[-1]
    cost = Cost(half_flops=flops) if left.element_size() == 2 else Cost(float_flops=flops)
    copied = [x for x in (left, right) if 1 not in x.stride()[-2:]]
    copied_bytes = 2 * sum(x.numel() * x.element_size() for x in copied)
    return cost._replace(launches=len(copied), traffic_bytes=copied_bytes, uncoalesced_bytes=copied_bytes)


def _count_bytes(x: Tensor) -> int:
    """Return the size of a tensor on the device. A broadcast axis counts once."""
    sizes = [size for size, stride in zip(x.shape, x.stride(), strict=True) if stride]
    return x.element_size() * math.prod(sizes) if x.is_meta else 0


def _find_innermost_axis(x: Tensor) -> int | None:
    """Return the axis whose elements are closest in memory."""
    axes = [axis for axis in range(x.ndim) if x.shape[axis] > 1 and x.stride(axis)]
    return min(axes, key=x.stride, default=None)


def _list_tensors(values: Sequence[object]) -> list[Tensor]:
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, list | tuple):
            tensors += _list_tensors(value)
    return tensors
