"""`spikemesh bench`: measure how fast this machine trains a preset, and check its GPU against its CPU."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from spikemesh.errors import SpikemeshError, require_extras
from spikemesh.lm.presets import load_preset
from spikemesh.ui.cli.options import (
    DEVICE_HELP,
    MICRO_BATCH_HELP,
    PRECISION_HELP,
    PRESET_HELP,
    Device,
    Precision,
    complete_preset,
    parse_option,
)
from spikemesh.ui.cli.render.text import escape_name
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.hardware import detect_hardware, get_device_name
from spikemesh.utils.units import format_bytes

if TYPE_CHECKING:
    from spikemesh.lm.train.benchmark import DeviceReport


def bench(
    preset: Annotated[str, typer.Option(help=PRESET_HELP, autocompletion=complete_preset)] = "base",
    device: Annotated[Device, typer.Option(help=DEVICE_HELP)] = Device.AUTO,
    precision: Annotated[Precision, typer.Option(help=PRECISION_HELP)] = Precision.AUTO,
    micro_batch: Annotated[int, typer.Option(min=0, max=1 << 16, help=MICRO_BATCH_HELP)] = 0,
    steps: Annotated[int, typer.Option(min=1, max=1 << 20, help="Training steps to time.")] = 5,
    as_json: Annotated[bool, typer.Option("--json", help="Print the results as JSON.")] = False,
) -> None:
    """Measure training speed and memory on this machine.

    The command trains a new model for a few steps on Python's standard library, and writes no files. Unless it runs
    on the CPU in fp32, it also compares a one-layer model's gradient with that setting, and fails if they disagree.

    \b
    Examples:
      spikemesh bench --preset 1b --device cuda
      spikemesh bench --preset base --json
    """
    require_extras("train")
    config, train_config, _ = parse_option(load_preset, preset, "--preset")
    from spikemesh.lm.data import Corpus
    from spikemesh.lm.train import plan_training
    from spikemesh.lm.train.benchmark import measure_device

    plan = plan_training(
        config.graph,
        train_config,
        device=device.value,
        precision=precision.value,
        micro_batch=micro_batch,
        is_volunteer=False,
    )
    with show_progress(hidden=as_json) as progress:
        text = Corpus.load(None).train_text
        report = measure_device(config, train_config, text, plan, num_steps=steps, progress=progress)
    name = get_device_name(plan.device)
    if as_json:
        print(
            msgspec.json.encode(
                {"preset": preset, "device_name": name, "hardware": detect_hardware(), **msgspec.to_builtins(report)}
            ).decode()
        )
    else:
        print(f"{escape_name(preset)}: {config.graph.describe_size()}")
        batch = f"{train_config.batch_size} x {train_config.seq_len} bytes"
        for label, value in (("hardware", name), ("batch", batch), *_iter_rows(report)):
            print(f"  {label:<18}{value}")
    if failed := [agreement.precision for agreement in report.agreements if not agreement.is_close]:
        remedy = "--device cpu" if "fp32" in failed else "--precision fp32"
        raise SpikemeshError(
            f"{name} in {failed[0]} disagrees with the CPU in fp32. Train with {remedy}, and report this."
        )


def _iter_rows(report: DeviceReport) -> Iterator[tuple[str, str]]:
    yield "settings", str(report.plan)
    yield "neuron kernel", report.neuron_kernel
    yield "speed", f"{report.bytes_per_s:,.0f} bytes/s"
    scope = "the whole process; tensors were" if report.plan.device == "cpu" else "it was"
    yield (
        "peak memory",
        f"{format_bytes(report.peak_bytes)} ({scope} estimated at {format_bytes(report.estimated_bytes)})",
    )
    yield "training loss", f"{report.first_loss_bpb:.3f} -> {report.last_loss_bpb:.3f} bits per byte"
    for agreement in report.agreements:
        difference = f"loss {agreement.loss_difference_bpb:+.4f} bits per byte"
        error = f"gradients within {agreement.gradient_error:.1%} (worst: {agreement.worst_tensor})"
        yield f"{agreement.precision} against CPU", f"{difference}, {error}"
