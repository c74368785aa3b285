"""`spikemesh doctor --bench`: check this machine's GPU against its CPU, and measure how fast it trains a preset.

The output is meant to be pasted into an issue. Each row is printed as soon as it is known, in case the process crashes,
and a part that fails does not stop the others.

A *plan* (`DevicePlan`) is one way to train: a device, a precision and a micro-batch size. Up to two are measured:
`plain`, with ordinary torch modules, and `fused`, with the Triton kernels.
"""

from __future__ import annotations

import gc
import importlib.metadata
import platform
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from spikemesh.errors import SpikemeshError, require_extras
from spikemesh.lm.presets import Preset, load_preset
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import Device, Precision
from spikemesh.ui.cli.render.text import escape_name, print_json
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.hardware import detect_hardware, get_device_name
from spikemesh.utils.units import format_bytes

if TYPE_CHECKING:
    from spikemesh.lm.data import TokenizedText
    from spikemesh.lm.train import DevicePlan


class _Report:
    """Prints rows of text, or collects their values for JSON."""

    def __init__(self, *, as_json: bool) -> None:
        self.as_json = as_json
        self.values: dict[str, object] = {}
        self.errors: list[Exception] = []

    def show(self, label: str, text: str) -> None:
        if not self.as_json:
            print(f"{label:<22}{escape_name(text)}", flush=True)

    def add(self, label: str, text: str, value: object = None) -> None:
        """Show a row. In JSON, its label holds `value`, or else the text."""
        self.show(label, text)
        self.values[label.replace(" ", "_")] = text if value is None else msgspec.to_builtins(value)

    @contextmanager
    def attempt(self, label: str) -> Iterator[None]:
        """Report an error in the block, and continue after it."""
        try:
            yield
        except Exception as error:  # noqa: BLE001  A GPU's libraries raise many unrelated types.
            text = error.problem if isinstance(error, SpikemeshError) else str(error)
            if not isinstance(error, SpikemeshError):
                frames = traceback.extract_tb(error.__traceback__)[-3:]
                places = ", ".join(f"{Path(frame.filename).name}:{frame.lineno}" for frame in frames)
                text = f"{type(error).__name__}: {' '.join(text.split())} ({places})"
            self.add(f"{label} failed", text)
            _release_memory(error)
            self.errors.append(error)


def _release_memory(error: BaseException | None) -> None:
    """Clear the frames of an error and of those that caused it, because they hold the GPU's memory."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__cause__ or error.__context__
    gc.collect()


def run_benchmark(
    preset: str, *, device: Device, precision: Precision, micro_batch: int, num_steps: int, as_json: bool
) -> None:
    """Run the comparisons and the measurements, and print their results. Then fail if any part has failed."""
    require_extras("train")
    with usage_errors("--preset"):
        configs = load_preset(preset)
    report = _Report(as_json=as_json)
    report.add("preset", f"{preset}: {configs.model.layout.describe_size()}", preset)
    report.show("batch", f"{configs.train.batch_size} x {configs.train.seq_len} tokens")
    _report_machine(report)
    plans = {}
    with report.attempt("device"):
        plans = _choose_plans(report, configs, device, precision, micro_batch)
    if plans:
        with report.attempt("tokenizer"):
            text = _load_text(report, configs)
            for kind, plan in plans.items():
                _report_plan(report, kind, configs, text, plan, num_steps)
    if as_json:
        print_json({"ok": not report.errors, **report.values})
    for error in report.errors:
        if isinstance(error, SpikemeshError):  # It has a hint of its own.
            raise error
    if report.errors:
        raise SpikemeshError("a part of the benchmark failed. Please report the output above.")


def _load_text(report: _Report, configs: Preset) -> TokenizedText:
    """Return Python's standard library with the preset's tokenizer. Like `init`, learn it if the preset has none."""
    from spikemesh.lm.create import add_tokenizer
    from spikemesh.lm.data import Corpus, TokenizedText

    source = Corpus.load(None).train_text
    with show_progress(hidden=report.as_json) as progress:
        tokenizer = add_tokenizer(configs.model, source, progress).tokenizer
    text = TokenizedText(source, tokenizer)
    description = f"{len(tokenizer):,} tokens, {text.bytes_per_token:.2f} bytes per token of Python's standard library"
    report.add("tokenizer", description, {"num_tokens": len(tokenizer), "bytes_per_token": text.bytes_per_token})
    return text


def _report_plan(
    report: _Report, kind: str, configs: Preset, text: TokenizedText, plan: DevicePlan, num_steps: int
) -> None:
    from spikemesh.lm.layers.fused.check import without_triton

    # The plain layers would use Triton's neuron kernel if they could. Measure what a GPU without Triton runs.
    with nullcontext() if plan.fused else without_triton():
        # The fused kernels have been checked only in the plan's precision.
        if plan.device != "cpu" and plan.precision != "fp32" and not plan.fused:
            _compare_with_cpu(report, f"{kind} fp32", configs, replace(plan, precision="fp32"))
        if plan.device != "cpu" or plan.precision != "fp32":
            _compare_with_cpu(report, f"{kind} {plan.precision}", configs, plan)
        with report.attempt(f"{kind} speed"):
            _measure_speed(report, kind, configs, text, plan, num_steps)


def _report_machine(report: _Report) -> None:
    import torch

    hardware = detect_hardware()
    memory = format_bytes(hardware.memory_bytes)
    report.add("hardware", f"{hardware.cpu}, {hardware.cores} cores, {memory}, {platform.platform()}", hardware)
    versions = {"python": hardware.python, "torch": str(torch.__version__), "cuda": torch.version.cuda or "none"}
    for package in ("spikemesh", "triton", "bitsandbytes"):
        versions[package] = "none"
        with suppress(importlib.metadata.PackageNotFoundError):
            versions[package] = importlib.metadata.version(package)
    report.add("versions", ", ".join(f"{name} {version}" for name, version in versions.items()), versions)


def _choose_plans(
    report: _Report, configs: Preset, device: Device, precision: Precision, micro_batch: int
) -> dict[str, DevicePlan]:
    """Return the plan with plain torch, and then the one with fused kernels if they pass their comparison."""
    import torch

    from spikemesh.lm.model.fused_check import explain_unsupported, find_fused_problem
    from spikemesh.lm.train.device import DTYPES, plan_training, select_device

    def choose(*, allow_fused: bool) -> DevicePlan:
        return plan_training(
            configs.model,
            configs.train,
            device=device_type,
            precision=precision,
            micro_batch=micro_batch,
            is_worker=False,
            allow_fused=allow_fused,
        )

    device_type = select_device(device, configs.model, configs.train)
    report.add("device", get_device_name(device_type))
    if device_type == "cuda":
        major, minor = torch.cuda.get_device_capability()
        free_bytes, _ = torch.cuda.mem_get_info()
        report.add("gpu", f"compute capability {major}.{minor}, {format_bytes(free_bytes)} free")
    best = choose(allow_fused=True)
    if not best.fused:
        with report.attempt("fused kernels"):
            problem = find_fused_problem(configs.model, torch.device(device_type), DTYPES[best.precision])
            if explain_unsupported(configs.model, torch.device(device_type)) is None:
                raise SpikemeshError(f"{problem}. Training works without the fused kernels, but is much slower.")
            report.add("fused kernels", f"not used: {problem}")
        return {"plain": best}
    report.add("fused kernels", f"each agrees with plain torch in {best.precision}")
    plans = {}
    with report.attempt("plain plan"):  # The plain modules need more memory.
        plans["plain"] = choose(allow_fused=False)
    # The fused plan runs last, because an illegal memory access in a kernel would make the GPU unusable for the rest.
    return {**plans, "fused": best}


def _compare_with_cpu(report: _Report, label: str, configs: Preset, plan: DevicePlan) -> None:
    from spikemesh.lm.train.agreement import compare_with_cpu

    with report.attempt(label):
        agreement = compare_with_cpu(configs.model, configs.train, plan)
        difference = f"loss {agreement.loss_difference_bpb:+.4f} bits per byte from the CPU's"
        error = f"tensors within {agreement.error:.1%} (worst: {agreement.worst_tensor})"
        report.add(label, f"{difference}, {error}", agreement)
        agreement.require_close(get_device_name(plan.device))


def _measure_speed(
    report: _Report, kind: str, configs: Preset, text: TokenizedText, plan: DevicePlan, num_steps: int
) -> None:
    from spikemesh.lm.train.benchmark import measure_device

    with show_progress(hidden=report.as_json) as progress:
        result = measure_device(configs.model, configs.train, text, plan, num_steps=num_steps, progress=progress)
    speed = f"{result.tokens_per_s:,.0f} tokens/s, {result.bytes_per_s:,.0f} bytes/s of text"
    report.add(f"{kind} speed", f"{speed} ({result.plan})", result)
    scope = "the whole process; tensors were" if plan.device == "cpu" else "it was"
    estimate = f"{scope} estimated at {format_bytes(result.estimated_bytes)}"
    report.show("  peak memory", f"{format_bytes(result.peak_bytes)} ({estimate})")
    report.show("  training loss", f"{result.first_loss_bpb:.3f} -> {result.last_loss_bpb:.3f} bits per byte")
