"""Choose the device, the precision and the micro-batch size for training a model on this machine.

These choices are local, so the workers of one run may differ. `plan_training` starts from the whole batch, and shrinks
the plan until the estimated memory fits. That changes a worker's results only through rounding. If nothing fits, it
starts again with Adafactor in place of AdamW. *Fused* means that a GPU runs the model with Triton
kernels instead of the plain torch layers.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from itertools import product

import torch

from spikemesh.errors import GpuLost, InsufficientMemory, SpikemeshError
from spikemesh.lm.family import Family, describe_size
from spikemesh.lm.reference import check_device
from spikemesh.lm.train.config import GPU_DEVICES, SMALL_MODEL_PARAMETERS, DevicePlan, TrainConfig
from spikemesh.lm.train.failures import explain_out_of_memory, is_out_of_memory
from spikemesh.lm.train.gpu import room, trials
from spikemesh.lm.train.gpu.advice import explain_unused_card
from spikemesh.lm.train.gpu.faults import explain_lost_gpu
from spikemesh.lm.train.memory import (
    USABLE_FRACTION,
    estimate_gpu_host_bytes,
    estimate_scoring_bytes,
    estimate_screening_bytes,
    estimate_training_bytes,
    iter_candidates,
    make_smallest_plan,
)
from spikemesh.lm.train.step import Batch, DeviceModel
from spikemesh.notices import Code, Notice
from spikemesh.run.costs.capacity import estimate_host_bytes
from spikemesh.utils.hardware import get_device_name
from spikemesh.utils.system.cards import explain_late_choice, select_card
from spikemesh.utils.system.memory import available_memory_bytes
from spikemesh.utils.units import format_bytes

SHARED_SCREENING_FRACTION = 1 / 3
"""An aggregator takes this part of a device's memory for screening guests' updates, and leaves the rest to training."""
CPU_SCREENING_PASS_TOKENS = 1024
"""More tokens at once are hardly faster on a CPU, and take main memory that the node needs for other work."""
MAX_TIMED_SEQUENCES = 64
TIMED_SEQ_LEN = 16
NUM_TIMED_PASSES = 3
"""The work on which "auto" compares an Apple GPU with the CPU. Both take twice as long for twice the length."""


def plan_training(
    family: Family,
    train_config: TrainConfig,
    *,
    device: str = "auto",
    precision: str = "auto",
    micro_batch: int = 0,
    is_worker: bool = True,
    has_mirror: bool = True,
    scores_model: bool = False,
    screens_guests: bool = False,
    allow_fused: bool = True,
) -> DevicePlan:
    """Choose the fastest plan that is expected to fit in the memory that is free now.

    Args:
        family: The model.
        train_config: Gives the batch size, the sequence length and the optimizer.
        device: "cpu", "cuda", "cuda:N", "xpu", "mps" or "auto". See `select_device`.
        precision: "fp32", "bf16", "fp16" or "auto". See `list_precisions`.
        micro_batch: Sequences per pass. 0 chooses the most that fit. Any other value is used even if it may not fit.
        is_worker: Whether to reserve main memory for exchanging updates with other workers.
        has_mirror: Whether that includes a `Mirror` of the weights on a GPU, if the main memory suffices for it.
        scores_model: Whether to reserve memory for the copy of the model with which a sealer scores the validation set.
        screens_guests: Whether to reserve memory for the copy with which it screens updates (see `plan_screening`).
        allow_fused: Whether to use the fused kernels where they work.

    Raises:
        SpikemeshError: The machine lacks the device, or the device lacks the precision.
        InsufficientMemory: Even one sequence at a time does not fit.
    """
    device = select_device(device, family, train_config)
    is_gpu = device in GPU_DEVICES
    precisions = list_precisions(precision, device, family)

    sealer_bytes = 0
    if scores_model:
        sealer_bytes += estimate_scoring_bytes(family, train_config)
    gpu_screening_bytes = 0
    if screens_guests:
        screening = plan_screening(family, train_config, device=device, precision=precision, is_training=True)
        if screening.device in GPU_DEVICES:
            gpu_screening_bytes = estimate_screening_bytes(family, train_config, screening)
        else:
            sealer_bytes += estimate_screening_bytes(family, train_config, screening)
    free_main_bytes = available_memory_bytes()

    # These are the ways to save memory besides a smaller micro-batch, in the order in which they are given up.
    adafactor_choices = dict.fromkeys([False, make_smallest_plan(family).adafactor])
    mirror_choices = [True, False] if is_gpu and has_mirror else [has_mirror or not is_gpu]
    # There are two demands. The node needs `node_bytes` of main memory for exchanging updates. Training needs
    # `training_bytes` on the device, which is main memory too, except on a GPU. Both depend on the optimizer.
    for name, adafactor, allows_mirror in product(precisions, adafactor_choices, mirror_choices):
        largest = DevicePlan(
            device=device,
            precision=name,
            micro_batch=min(micro_batch or train_config.batch_size, train_config.batch_size),
            adafactor=adafactor,
            fused=allow_fused and family.hooks.can_fuse(device, name),
            replayed=device == "cuda" and family.hooks.can_replay,
            compiled=is_gpu and not family.hooks.can_replay,
            allows_mirror=allows_mirror,
        )
        node_bytes = sealer_bytes
        if is_worker and is_gpu:
            node_bytes += estimate_gpu_host_bytes(family, train_config, largest, has_mirror=True)
        elif is_worker:
            node_bytes += estimate_host_bytes(family.num_parameters)
        max_training_bytes = _find_max_training_bytes(device, free_main_bytes - node_bytes) - gpu_screening_bytes

        for candidate in iter_candidates(family, largest):
            training_bytes = estimate_training_bytes(family, train_config, candidate)
            # The estimate may be too low, and a process that exhausts the main memory is killed, so a CPU plan leaves a
            # margin. One sequence goes without, because the alternative is not to train. A GPU's limit includes one.
            margin_bytes = 0.0
            if device == "cpu" and candidate.micro_batch > 1 and not micro_batch:
                margin_bytes = (1 - USABLE_FRACTION) * free_main_bytes
            if training_bytes + margin_bytes > max_training_bytes or node_bytes > free_main_bytes:
                continue
            if micro_batch and candidate != largest:  # The user has chosen the micro-batch, so try that anyway.
                return replace(largest, checkpointing=True)
            return candidate
    if micro_batch:
        return replace(largest, checkpointing=True)

    # Even the last and smallest candidate does not fit. Say which kind of memory is short.
    hint = "Close other programs."
    if not is_gpu:  # Training and the node share the main memory.
        needed = format_bytes(node_bytes + training_bytes)
        needs = f"{needed} of memory, but only {format_bytes(node_bytes + max_training_bytes)} is available"
    elif training_bytes > max_training_bytes:  # The GPU's own memory is short.
        needs = f"{format_bytes(training_bytes)} of GPU memory, but only {format_bytes(max_training_bytes)} is usable"
        hint = "Close other programs that use the GPU, or train on the CPU (--device cpu)."
    else:  # Training fits on the GPU, but the node does not fit in main memory.
        needs = f"{format_bytes(node_bytes)} of memory, but only {format_bytes(free_main_bytes)} is available"
    if scores_model:
        hint += " This node also scores the validation set, on a copy of the model in main memory."
    if is_worker:
        hint += " A node that only forwards updates (--no-train) needs less."
    raise InsufficientMemory(
        f"this model has {describe_size(family)}. Training it on one sequence of {train_config.seq_len} tokens at "
        f"a time needs about {needs}.",
        hint=f"{hint} You can also try anyway (--set micro-batch=1).",
    )


def plan_screening(
    family: Family, train_config: TrainConfig, *, device: str, precision: str, is_training: bool
) -> DevicePlan:
    """Choose the fastest plan with which an aggregator can compute a gradient on its own copy of the model.

    Args:
        is_training: Whether a trainer in this process uses the device too. `plan_training` has the other arguments.

    Raises:
        SpikemeshError: The machine lacks the device, or the device lacks the precision.
        InsufficientMemory: Even one sequence at a time does not fit.
    """
    device = select_device(device, family, train_config)
    if device == "mps" and is_training:  # Two threads cannot use an Apple GPU at the same time.
        device = "cpu"
        precision = "auto"
    precision = select_precision(precision, device, family)
    micro_batch = train_config.count_screening_sequences(on_cpu=device == "cpu")
    if device == "cpu":
        micro_batch = min(micro_batch, max(1, CPU_SCREENING_PASS_TOKENS // train_config.seq_len))
    fused = family.hooks.can_fuse(device, precision)
    largest = DevicePlan(device=device, precision=precision, micro_batch=micro_batch, fused=fused)

    needed_by_plan = {
        plan: estimate_screening_bytes(family, train_config, plan) for plan in iter_candidates(family, largest)
    }
    needed_bytes = min(needed_by_plan.values())
    if device in GPU_DEVICES:
        # A guest on the same card, in any process, makes room for this plan. The free memory therefore does not matter.
        max_bytes = USABLE_FRACTION * room.get_total_bytes(device)
        shared_bytes = SHARED_SCREENING_FRACTION * max_bytes
        max_bytes = shared_bytes if is_training else min(max_bytes, max(shared_bytes, needed_bytes))
    else:
        max_bytes = _find_max_training_bytes(device, int(USABLE_FRACTION * available_memory_bytes()))
        max_bytes *= SHARED_SCREENING_FRACTION if is_training else 1
    for plan, plan_bytes in needed_by_plan.items():
        if plan_bytes <= max_bytes:
            return plan
    hint = "Close other programs, or choose another device (--device)."
    if is_training:
        hint = "Start this node without training (--no-train), so that it can use the whole device for screening."
    raise InsufficientMemory(
        f"an aggregator of this run needs about {format_bytes(needed_bytes)} of memory on its device ({device}) to "
        f"screen guests' updates, but only {format_bytes(int(max_bytes))} is available for that.",
        hint=hint,
    )


def find_working_plan(
    family: Family,
    train_config: TrainConfig,
    make_plan: Callable[[str, str], DevicePlan],
    *,
    device: str,
    precision: str,
    warn: Callable[[Notice], None],
) -> DevicePlan:
    """Return a plan whose results agree with the CPU's. After a failure, "auto" tries fp32 and then the CPU.

    Args:
        make_plan: Takes a device and a precision, either of which may be "auto".
        warn: Is told why each fallback was needed.

    Raises:
        SpikemeshError: The device or the precision that the user has chosen fails, or the model does not fit.
    """
    selected = select_device(device, family, train_config)
    plan = None
    try:
        with explain_lost_gpu(selected), explain_out_of_memory("the tensors of a short trial"):
            plan = make_plan(selected, precision)
            check_device(family, train_config, plan)
        return plan
    except (InsufficientMemory, GpuLost):
        raise
    except (SpikemeshError, RuntimeError) as error:  # A vendor's build of torch may lack an operation.
        is_own_error = isinstance(error, SpikemeshError)
        problem = getattr(error, "problem", str(error)).strip().partition("\n")[0]
        if selected == "cpu" or (plan is None and is_own_error):
            raise
        if precision == "auto" and plan is not None and plan.precision != "fp32":
            warn(Notice.warning(Code.PRECISION_UNUSED, f"using fp32, because {problem}", precision=plan.precision))
            return find_working_plan(family, train_config, make_plan, device=device, precision="fp32", warn=warn)
        if device != "auto" and is_own_error:
            raise
        if device != "auto":
            raise SpikemeshError(
                f"a test on {device} has failed: {problem}", hint="Use the CPU (--device cpu)."
            ) from error
    card = get_device_name(selected)
    text = f"using the CPU, which is much slower than the {card}, because a test on that has failed: {problem}"
    hint = "Update the card's driver. If that does not help, please report the output of `spikemesh doctor --bench`."
    warn(Notice.warning(Code.GPU_UNUSED, text, hint=hint, card=card, reason=problem))
    return make_plan("cpu", "auto")


def select_device(name: str, family: Family, train_config: TrainConfig) -> str:
    """Resolve "auto", or check that the machine has the device `name`.

    "auto" takes a GPU if it can, and Apple's MPS if that is faster than the CPU. A small model such as `nano` stays on
    the CPU.

    Raises:
        SpikemeshError: torch does not find the device.
    """
    if name != "auto":
        return require_device(name)
    if family.num_parameters < SMALL_MODEL_PARAMETERS:
        return "cpu"
    if (gpu := find_gpu()) is not None:
        return gpu
    if _has_device("mps") and _is_mps_faster(family, min(train_config.batch_size, MAX_TIMED_SEQUENCES)):
        return "mps"
    return "cpu"


def find_gpu() -> str | None:
    """Return the one of `GPU_DEVICES` on which torch can compute, if any."""
    return next(filter(_has_device, GPU_DEVICES), None)


def find_gpu_problem(family: Family, precision: str = "auto") -> Notice | None:
    """Return a warning if this machine has a graphics card, but cannot train a model on it at full speed."""
    gpu = find_gpu()
    if gpu is None:
        return explain_unused_card()
    return family.hooks.find_gpu_problem(select_precision(precision, gpu, family)) if gpu == "cuda" else None


def require_device(device: str) -> str:
    """Return "cpu", "cuda", "xpu" or "mps", or raise `SpikemeshError` if torch cannot compute on `device`.

    After "cuda:N", "cuda" means that card.
    """
    select_card(device)
    name, _, number = device.partition(":")
    if name != "cpu" and not _has_device(name):
        kind = {"cuda": "AMD" if torch.version.hip else "NVIDIA", "xpu": "Intel", "mps": "Apple"}[name]
        hint = "Train on the CPU (--device cpu)."
        if name in GPU_DEVICES and (notice := explain_unused_card()):
            raise SpikemeshError(notice.text, hint=notice.hint or hint)
        raise SpikemeshError(f"torch {torch.__version__} found no usable {kind} GPU.", hint=hint)
    # Even an earlier `torch.cuda.is_available()` makes CUDA ignore the choice. `torch.cuda.device_count()` may not show
    # that, because it reads the environment itself.
    if number and torch._C._cuda_getDeviceCount() > 1:
        raise explain_late_choice(device)
    return name


@cache
def _is_mps_faster(family: Family, num_sequences: int) -> bool:
    """Time both devices, once per process. A loop over time launches many small kernels, which is slow on MPS."""
    try:
        return _time_gradient(family, num_sequences, "mps") < _time_gradient(family, num_sequences, "cpu")
    except RuntimeError as error:  # MPS lacks some operations, depending on the versions of torch and macOS.
        _warn_unusable("mps", error)
        return False


def _time_gradient(family: Family, num_sequences: int, device: str) -> float:
    """Return the seconds for the gradient of `family.hooks.make_speed_test()` on short sequences."""
    plan = DevicePlan(device=device, precision=select_precision("auto", device, family), micro_batch=num_sequences)
    timed = family.hooks.make_speed_test()
    model = DeviceModel(timed, timed.build(), plan)
    batch = Batch(torch.zeros(num_sequences, TIMED_SEQ_LEN + 1, dtype=torch.int64, device="cpu"))
    times_s = []
    for _ in range(NUM_TIMED_PASSES):
        start_s = time.perf_counter()
        model.accumulate_gradients(batch).loss.item()  # This waits for the work that is queued on the device.
        times_s.append(time.perf_counter() - start_s)
    return min(times_s)  # The first pass also compiles the device's kernels.


def select_precision(name: str, device: str, family: Family) -> str:
    """Return the first of `list_precisions`."""
    return list_precisions(name, device, family)[0]


def list_precisions(name: str, device: str, family: Family) -> list[str]:
    """Resolve "auto", or check that `device` supports the precision `name`.

    On a GPU, "auto" is what a short trial finds best. If that is fp32, half precision follows as a way to save memory.
    A CPU uses bf16 if it has that natively, and otherwise fp32, as it does for a small model such as `nano`.

    Raises:
        SpikemeshError: The precision is not supported.
    """
    if name == "bf16" and device in GPU_DEVICES and not trials.has_native_bf16(device):
        hint = "Let the node choose (--set precision=auto)."
        raise SpikemeshError(f"the {get_device_name(device)} does not support bf16.", hint=hint)
    if name != "auto":
        return [name]
    if device in GPU_DEVICES:
        with explain_out_of_memory("the matrices of a short trial"):
            ranked = trials.rank_precisions(device)
        best, second, *_ = [name for name in ranked if name != "bf16" or family.tolerates_bf16]
        return [best, second] if best == "fp32" else [best]
    # torch does not report whether an Apple GPU or an ARM CPU emulates bf16.
    if device != "cpu":
        return ["fp16"]
    suits_bf16 = family.tolerates_bf16 and family.num_parameters >= SMALL_MODEL_PARAMETERS
    return ["bf16" if suits_bf16 and torch.cpu._is_avx512_bf16_supported() else "fp32"]


def _has_device(name: str) -> bool:
    is_available = torch.backends.mps.is_available if name == "mps" else torch.get_device_module(name).is_available
    return is_available() and _can_compute(name)


@cache
def _can_compute(device: str) -> bool:
    """Try one operation. A GPU can be available although this build of torch has no kernels for it.

    It is tried once per process, because an aggregator asks again while it trains, and two threads cannot use an Apple
    GPU.
    """
    try:
        return bool(torch.ones(2, device=device).sum() == 2)
    except RuntimeError as error:
        if is_out_of_memory(error):  # A game may have filled the card, which works again afterward.
            return True
        _warn_unusable(device, error)
        return False


def _warn_unusable(device: str, error: RuntimeError) -> None:
    logging.getLogger("spikemesh").warning("cannot use the %s device: %s", device, str(error).partition("\n")[0])


def _find_max_training_bytes(device: str, spare_main_bytes: int) -> int:
    """Return the memory that training may use on `device`. `spare_main_bytes` is what the node leaves free."""
    if device in GPU_DEVICES:
        room.empty_cache()  # An earlier trainer in this process may still hold memory.
        return int(USABLE_FRACTION * room.measure_room(device))
    if device == "mps":  # Apple GPUs share the main memory.
        return min(int(USABLE_FRACTION * torch.mps.recommended_max_memory()), spare_main_bytes)
    return spare_main_bytes
