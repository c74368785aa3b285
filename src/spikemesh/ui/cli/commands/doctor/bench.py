"""`spikemesh doctor --bench`: check this machine's GPU against its CPU, measure how fast it trains, and print a report.

This module decides which parts to run. Each part (`bench_parts`) gets a process of its own (`bench_process`), because a
faulty kernel can crash a process, or leave the GPU unusable for it. The parts share one run in a temporary folder.
"""

from __future__ import annotations

import importlib.metadata
import platform
import tempfile
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from spikemesh.errors import SpikemeshError, require_extras
from spikemesh.lm.presets import parse_overrides
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.commands.doctor.bench_process import Options, Request, run_in_process
from spikemesh.ui.cli.commands.doctor.bench_report import Report, Row
from spikemesh.ui.cli.render.text import print_json
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.hardware import detect_hardware
from spikemesh.utils.progress import Progress
from spikemesh.utils.system.folders import get_temp_folder
from spikemesh.utils.system.process import treat_termination_as_interrupt
from spikemesh.utils.units import format_bytes


def run_benchmark(options: Options, *, as_json: bool, report_path: Path | None = None) -> None:
    """Run all parts and print their report, even after Ctrl-C. Then fail if any part has failed.

    Args:
        report_path: If given, a short public run is one of the parts, and the report also goes into this new file.
    """
    require_extras("node", "train")
    from spikemesh.models.new_run import choose_model

    with usage_errors():
        overrides = parse_overrides(options.assignments)
        if options.model or options.preset:  # Otherwise, the preset depends on the device.
            choose_model(options.model, options.preset, overrides)
    if report_path is not None:
        with os_errors("creating", report_path):
            report_path.touch(exist_ok=False)
    treat_termination_as_interrupt()  # The temporary folder, which can hold gigabytes, is then deleted.
    with os_errors("making a temporary folder (set TMPDIR to use another one) in", get_temp_folder()):
        temporary = tempfile.TemporaryDirectory(prefix="spikemesh-bench-", dir=get_temp_folder())
    report = Report()
    try:
        with temporary as folder, show_progress(hidden=as_json) as progress:
            _describe_machine(report)
            setup = Request(part="setup", folder=folder, options=options)
            last = _run_parts(setup, report, progress)
            if report_path is not None and last is not None:
                run_in_process(replace(last, part="public"), report.add, progress)
    except KeyboardInterrupt:
        report.add(Row("interrupted", "the remaining parts did not run", kind="error"))
        raise
    finally:
        if report_path is not None:
            write_file_atomic(report_path, f"{report.to_markdown()}\n".encode())
        if as_json:
            print_json(report.to_json())
        else:
            print(f"Please paste this report into an issue:\n\n{report.to_markdown()}", flush=True)
    if report.num_errors:
        hint = "Follow the advice in the report. If it has none, or that does not help, please paste it into an issue."
        raise SpikemeshError("a part of the benchmark failed.", hint=hint)


def _run_parts(setup: Request, report: Report, progress: Progress) -> Request | None:
    """Run the checks and the speed test. Return the last request, or None if not even the set-up has worked."""

    def run(request: Request) -> bool:
        """Return whether the part has succeeded."""
        num_errors = report.num_errors
        run_in_process(request, report.add, progress)
        return report.num_errors == num_errors

    run(setup)
    if not RunFolder(setup.run_path).has_genesis:
        return None
    device = report.get_value("device")
    options = setup.options
    if options.device == "auto":  # It is resolved once, so that all parts use the same device.
        options = replace(options, device=device)
    plain = replace(setup, part="plain", options=options)
    whole_round = replace(plain, part="round")
    if device != "cuda":
        run(plain)
        report.add(Row("fused kernels", "not used, because they need an NVIDIA or AMD card"))
        run(whole_round)
        return whole_round

    # The plain layers use a Triton kernel too. If that is what fails, find out whether the GPU can train without it.
    if not run(plain):
        run(replace(plain, allows_triton=False))
    run(replace(plain, part="fused"))
    if not run(whole_round):
        whole_round = replace(whole_round, allows_triton=False)
        run(whole_round)
    return whole_round


def _describe_machine(report: Report) -> None:
    hardware = detect_hardware()
    memory = format_bytes(hardware.memory_bytes)
    report.add(Row("hardware", f"{hardware.cpu}, {hardware.cores} cores, {memory}, {platform.platform()}", hardware))
    versions = {"python": hardware.python}
    for package in ("spikemesh", "torch", "triton"):
        versions[package] = "none"
        with suppress(importlib.metadata.PackageNotFoundError):
            versions[package] = importlib.metadata.version(package)
    report.add(Row("versions", ", ".join(f"{name} {version}" for name, version in versions.items()), versions))
