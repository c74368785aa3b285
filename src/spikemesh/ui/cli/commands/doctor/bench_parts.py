"""The parts of `spikemesh doctor --bench`. This is the main module of the child processes, and it imports torch.

A *plan* (`DevicePlan`) is one way to train: a device, a precision and a micro-batch size. The plain plan is what a
worker falls back to if the fused kernels fail. Like that worker, it still uses Triton for the neurons if it can.
"""

from __future__ import annotations

import faulthandler
import logging
import os
import shutil
import signal
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import msgspec
import torch

from spikemesh.errors import InsufficientMemory, SpikemeshError
from spikemesh.lm.create import create_run
from spikemesh.lm.family import describe_size
from spikemesh.lm.plan.size import estimate_footprint
from spikemesh.lm.presets import Preset, load_preset, parse_overrides, read_preset
from spikemesh.lm.reference import check_device
from spikemesh.lm.registry import DEFAULT_FAMILY, FAMILIES_VARIABLE, remember_family_file
from spikemesh.lm.train.config import GPU_DEVICES, DevicePlan
from spikemesh.lm.train.device import plan_training, require_device, select_device
from spikemesh.lm.train.gpu import room, trials
from spikemesh.lm.train.gpu.advice import explain_unused_card
from spikemesh.lm.train.gpu.meter import make_meter
from spikemesh.lm.train.step import DTYPES
from spikemesh.models.benchmark import measure_round, measure_steps
from spikemesh.models.new_run import choose_model
from spikemesh.models.spiking.agreement import compare_with_cpu
from spikemesh.models.spiking.family import SpikingFamily
from spikemesh.models.spiking.model.fused_check import explain_unsupported, find_fallbacks, find_fused_problem
from spikemesh.run.folder import RunFolder
from spikemesh.run.idle import BUSY_GPU
from spikemesh.ui.cli.commands.doctor.bench_process import Channel, Options, Request
from spikemesh.ui.cli.commands.doctor.bench_public import report_public_run
from spikemesh.ui.cli.commands.doctor.bench_report import Row
from spikemesh.utils.hardware import TRITON_VARIABLE, get_device_name
from spikemesh.utils.system.cards import select_card
from spikemesh.utils.system.memory import keep_freed_memory
from spikemesh.utils.system.terminal import use_utf8_streams
from spikemesh.utils.units import format_bytes

GPU_PRESET = "dense-85m"
"""The default on a GPU."""
SMALL_PRESET = "dense-25m"
"""The default on other devices, and if the machine is too small for `GPU_PRESET`."""

NUM_BUDGET_ROUNDS = 4
"""The run's budget. Training must not end during the measurement, and the node wants disk space for all of it."""


def run_part(request: Request, channel: Channel) -> None:
    """Run one part, and send its results and its errors as rows."""
    with _report_error(request.title, channel):
        select_card(request.options.device)  # Importing a model's code may start CUDA.
        model = request.options.model
        if model is not None and model.endswith(".py"):
            # A measurement must not change which code the user's real runs load.
            os.environ[FAMILIES_VARIABLE] = request.folder
            remember_family_file(Path(model))
        if request.part == "setup":
            _set_up(request, channel)
        elif request.part == "public":
            _report_public_run(request, channel)
        elif request.part == "round":
            _report_round(request, channel)
        else:
            _report_steps(request, channel)


@contextmanager
def _report_error(label: str, channel: Channel) -> Iterator[None]:
    """Report an error in the block, and continue after it."""
    try:
        yield
    except SpikemeshError as error:
        channel.send(Row(f"{label} failed", str(error), kind="error"))
    except Exception as error:  # noqa: BLE001 - a GPU's libraries raise many unrelated types
        frames = traceback.extract_tb(error.__traceback__)[-3:]
        places = ", ".join(f"{Path(frame.filename).name}:{frame.lineno}" for frame in frames)
        channel.send(Row(f"{label} failed", f"{type(error).__name__}: {error} ({places})", kind="error"))


def _set_up(request: Request, channel: Channel) -> None:
    """Choose the device and the preset, and create the run."""
    options = request.options
    overrides = parse_overrides(options.assignments)
    needs_preset = options.preset is None and options.model in (None, DEFAULT_FAMILY)
    name = SMALL_PRESET if needs_preset else options.preset
    preset = choose_model(options.model, name, overrides)
    device = select_device(options.device, preset.family, preset.train)
    channel.send(Row("device", _describe_device(device), device))
    if device in GPU_DEVICES:
        _report_card(device, channel)
    elif options.device != "cpu" and (notice := explain_unused_card()):
        channel.send(Row("warning", f"{notice.text}. {notice.hint}", kind="warning"))
    if needs_preset and device in GPU_DEVICES and _fits(load_preset(GPU_PRESET, overrides), request):
        name = GPU_PRESET
        preset = load_preset(name, overrides)
    title = ", ".join(Path(part).name for part in (options.model, name) if part)
    batch = f"{preset.train.batch_size} x {preset.train.seq_len} tokens per step"
    channel.send(Row("preset", f"{title}: {describe_size(preset.family)}; {batch}"))

    train = preset.train.replace(budget_tokens=NUM_BUDGET_ROUNDS * preset.train.round_tokens)
    outer = preset.outer.replace(round_s=0.0, fragments=0)  # Only a public run may set them.
    fit = create_run(
        RunFolder(request.run_path),
        data=None,
        name="benchmark",
        preset=Preset(preset.family, train, outer),
        seed=0,
        node_options={"restore-gb": 0},
        progress=channel,
    )
    text = f"{fit.num_tokens:,} tokens, {fit.bytes_per_token:.2f} bytes per token of Python's standard library"
    channel.send(Row("tokenizer", text, {"num_tokens": fit.num_tokens, "bytes_per_token": fit.bytes_per_token}))


def _describe_device(device: str) -> str:
    name = get_device_name(device)
    if device != "cuda" or torch.version.hip:
        return f"{device} ({name})"
    major, minor = torch.cuda.get_device_capability()
    return f"cuda ({name}), compute capability {major}.{minor}, CUDA {torch.version.cuda}"


def _report_card(device: str, channel: Channel) -> None:
    """Report what a node's decisions on this card rest on."""
    memory = f"{format_bytes(room.measure_room(device))} of {format_bytes(room.get_total_bytes(device))} free"
    channel.send(Row("card memory", memory))
    load = make_meter(device).measure_total()  # This comes before the trial, which is a load itself.
    text = (
        "unknown, so training cannot yield to games" if load is None else f"{load:.0%}; a game starts at {BUSY_GPU:.0%}"
    )
    channel.send(Row("card load", text))
    times_ms = trials.time_precisions(device)
    speeds = {name: 2 * trials.MATRIX_SIDE**3 / time_ms / 1e9 for name, time_ms in times_ms.items()}
    channel.send(Row("precisions", ", ".join(f"{name} {speed:.1f} TFLOP/s" for name, speed in speeds.items()), speeds))


def _report_public_run(request: Request, channel: Channel) -> None:
    device = require_device(request.options.device)  # The nodes inherit this process's choice among several cards.
    options = msgspec.structs.replace(request.options, device=device)
    preset = options.preset
    if preset is None and options.model in (None, DEFAULT_FAMILY):
        preset = SMALL_PRESET if device in GPU_DEVICES else "nano"
    report_public_run(Path(request.folder), options, preset, parse_overrides(options.assignments), channel)


def _fits(preset: Preset, request: Request) -> bool:
    """Return whether this machine has the memory and the disk space for all parts."""
    try:
        _choose_plan(preset, request.options, allow_fused=False)
    except InsufficientMemory:
        return False
    needed_bytes = estimate_footprint(preset).estimate_folder_bytes(NUM_BUDGET_ROUNDS)
    return needed_bytes <= shutil.disk_usage(request.folder).free


def _choose_plan(preset: Preset, options: Options, *, allow_fused: bool) -> DevicePlan:
    return plan_training(
        preset.family,
        preset.train,
        device=options.device,
        precision=options.precision,
        micro_batch=options.micro_batch,
        allow_fused=allow_fused,
    )


def _report_steps(request: Request, channel: Channel) -> None:
    """Compare a step of the plain or the fused plan with a plain step on the CPU, and then time that plan."""
    folder = RunFolder(request.run_path)
    preset = read_preset(folder.read_genesis())
    title = request.title
    is_fused = request.part == "fused"
    channel.begin("compiling and checking the kernels", 0)
    plan = _choose_plan(preset, request.options, allow_fused=is_fused)
    if is_fused and not plan.fused:
        _explain_unfused(preset, plan, channel)
        return
    if is_fused:
        channel.send(Row("fused kernels", _describe_fused(preset, plan)))
    elif plan.device != "cpu" and plan.precision != "fp32":  # This tells a faulty device from a faulty precision.
        _compare_with_cpu(title, preset, replace(plan, precision="fp32"), channel)
    if plan.device != "cpu" or plan.precision != "fp32":
        _compare_with_cpu(title, preset, plan, channel)

    speed = measure_steps(folder, plan, num_steps=request.options.num_steps, progress=channel)
    text = f"{speed.tokens_per_s:,.0f} tokens/s, {speed.bytes_per_s:,.0f} bytes/s of text ({speed.plan})"
    channel.send(Row(f"{title} speed", text, speed))
    scope = "the whole process; its tensors were" if plan.device == "cpu" else "it was"
    details = {
        "peak memory": f"{format_bytes(speed.peak_bytes)} ({scope} estimated at {format_bytes(speed.estimated_bytes)})",
        "training loss": f"{speed.first_loss_bpb:.3f} -> {speed.last_loss_bpb:.3f} bits per byte",
    }
    _send_details(details, channel)


def _describe_fused(preset: Preset, plan: DevicePlan) -> str:
    broken = {}
    if isinstance(preset.family, SpikingFamily):
        broken = find_fallbacks(preset.model, torch.device(plan.device), DTYPES[plan.precision])
    exceptions = "".join(f", except {op} ({problem})" for op, problem in broken.items())
    return f"each agrees with plain torch in {plan.precision}{exceptions}"


def _explain_unfused(preset: Preset, plan: DevicePlan, channel: Channel) -> None:
    """Report why the fused kernels are not used. That is an error if they should have worked."""
    if not isinstance(preset.family, SpikingFamily):
        channel.send(Row("fused kernels", "this model has none for this device"))
        return
    device = torch.device(plan.device)
    reason = explain_unsupported(preset.model, device)
    if reason is None:
        problem = find_fused_problem(preset.family, device, DTYPES[plan.precision])
        raise SpikemeshError(f"{problem}. Training works without the fused kernels, but is much slower.")
    channel.send(Row("fused kernels", f"not used, because {reason}"))


def _compare_with_cpu(title: str, preset: Preset, plan: DevicePlan, channel: Channel) -> None:
    label = f"{title} {plan.precision}"
    with _report_error(label, channel):
        if not isinstance(preset.family, SpikingFamily):
            if plan.device != "cpu":
                check_device(preset.family, preset.train, plan)
                channel.send(Row(label, "its loss agrees with the CPU's. Gradients were not compared"))
            return
        agreement = compare_with_cpu(preset.family, preset.train, plan)
        difference = f"loss {agreement.loss_difference_bpb:+.4f} bits per byte from a plain step on the CPU"
        error = f"tensors within {agreement.error:.1%} (worst: {agreement.worst_tensor})"
        channel.send(Row(label, f"{difference}, {error}", agreement))
        agreement.require_close(get_device_name(plan.device))


def _report_round(request: Request, channel: Channel) -> None:
    folder = RunFolder(request.run_path)
    options = request.options
    node_options = {"device": options.device, "precision": options.precision, "micro-batch": options.micro_batch}
    speed = measure_round(folder, node_options, num_steps=options.num_steps, progress=channel)
    text = f"{speed.tokens_per_s:,.0f} tokens/s with publishing and without peers ({speed.plan})"
    channel.send(Row(f"{request.title} speed", text, speed))
    round_steps = read_preset(folder.read_genesis()).train.inner_steps
    details = {
        "duration": f"{speed.round_s:.1f} s for {round_steps} steps, extrapolated from those around the round's end",
        "waiting for the host": f"{speed.waiting_s / speed.round_s:.1%} of the time ({speed.waiting_s:.2f} s)",
        "held-out losses": f"{speed.evaluation_s / speed.round_s:.1%} of the time ({speed.evaluation_s:.2f} s)",
        "publishing": f"{speed.publishing_s:.2f} s, including the held-out losses",
    }
    _send_details(details, channel)


def _send_details(details: dict[str, str], channel: Channel) -> None:
    for label, text in details.items():
        channel.send(Row(label, text, kind="detail"))


class _WarningHandler(logging.Handler):
    """Puts logged warnings in the report. One may say that a slower fallback has been measured."""

    def __init__(self, channel: Channel) -> None:
        super().__init__(logging.WARNING)
        self._channel = channel

    def emit(self, record: logging.LogRecord) -> None:
        self._channel.send(Row("warning", record.getMessage(), kind="warning"))


def main() -> None:
    faulthandler.enable(all_threads=False)
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # On Windows, the parent notices Ctrl-C only when this process ends.
    use_utf8_streams()
    keep_freed_memory()  # `join` does this too, and it changes the speed of a CPU.
    channel = Channel(os.fdopen(os.dup(sys.stdout.fileno()), "wb"))
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # What libraries print must not end up within a message.
    logging.getLogger("spikemesh").addHandler(_WarningHandler(channel))
    request = msgspec.json.decode(sys.argv[1], type=Request)
    if not request.allows_triton:
        os.environ[TRITON_VARIABLE] = "0"
    run_part(request, channel)
    os._exit(0)  # After a fault on the GPU, an orderly shutdown may hang or crash.


if __name__ == "__main__":
    main()
