"""The short public run of `spikemesh doctor --report`. An aggregator and a guest share the device, as real nodes."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from spikemesh.errors import SpikemeshError
from spikemesh.lm.train.config import GPU_DEVICES
from spikemesh.lm.train.gpu.meter import make_meter
from spikemesh.lm.train.gpu.sharing import PARK_AFTER_S
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.models.new_run import RunRequest, create_requested_run
from spikemesh.notices import Code
from spikemesh.run.folder import RunFolder
from spikemesh.run.handle import Run
from spikemesh.run.monitor.event_log import read_events
from spikemesh.run.monitor.statistics import NodeStatistics, ValidationPoint
from spikemesh.run.pause import Pause
from spikemesh.ui.cli.commands.doctor.bench_process import Channel, Options
from spikemesh.ui.cli.commands.doctor.bench_report import Row
from spikemesh.ui.demo.processes import POLL_S, LocalSwarm, NodeProcess
from spikemesh.utils.units import format_bytes, format_duration

ROUND_S = 4.0
BUDGET_TOKENS = 100_000_000
"""The run is stopped long before that."""
NUM_ROUNDS = 3
"""The guest gets credit for this many rounds, both before and after its pause."""
MAX_ROUNDS = 18
TIMEOUT_S = 600.0
MAX_LOSS_RATIO = 1.1
"""The validation curve begins after the first rounds, and so short a run need not improve on those."""

DEVICE_CODES = (
    Code.DEVICE_CHOSEN,
    Code.GPU_UNUSED,
    Code.GPU_NOT_FUSED,
    Code.GPU_NOT_MEASURED,
    Code.GPU_LOST,
    Code.PRECISION_UNUSED,
    Code.PLAN_CHANGED,
    Code.RAN_OUT_OF_MEMORY,
    Code.SCREENING_MOVED,
    Code.AGGREGATION_FAILED,
    Code.PAUSED_WHILE_BUSY,
    Code.PAUSED_FOR_MEMORY,
)
"""The nodes' events that go into the report. Others may have addresses or keys."""


def report_public_run(
    folder: Path, options: Options, preset: str | None, overrides: Mapping[str, object], channel: Channel
) -> None:
    """Train, pause and resume a guest on this machine's loopback address.

    Raises:
        SpikemeshError: A node has failed or hangs, or the model has got worse.
    """
    channel.begin("creating the run", 0)
    run_folder = RunFolder(folder / "aggregator")
    create_requested_run(run_folder, _make_request(options.model, preset, overrides))
    run = Run(run_folder, LANGUAGE_MODEL)
    values = {"bind": "127.0.0.1:0", "relay": "none", "device": options.device, "precision": options.precision}
    flags = [f"--set={name}={value}" for name, value in values.items()]
    flags.append("--set=pause-on-battery=false")
    aggregator = NodeProcess(run_folder, [*flags, "--set=train=false"])
    guest = NodeProcess(RunFolder(folder / "guest"), flags)
    start_s = time.monotonic()
    try:
        with LocalSwarm([guest, aggregator]) as swarm:
            curve = _train(swarm, run, options.device, channel)
    finally:
        for node in (aggregator, guest):
            for event in read_events(node.folder.path):
                if event.code in DEVICE_CODES:
                    channel.send(Row(f"its {node.name}", event.text, kind="detail"))

    losses = f"{curve[0].bits_per_byte:.3f} -> {curve[-1].bits_per_byte:.3f} bits per byte"
    if _is_harmed(curve):
        raise SpikemeshError(f"the guest's work has harmed the model ({losses}).")
    duration = format_duration(time.monotonic() - start_s)
    channel.send(Row("public run", f"both nodes have the same weights after {duration}; validation loss {losses}"))


def _make_request(model: str | None, preset: str | None, overrides: Mapping[str, object]) -> RunRequest:
    return RunRequest(
        name="doctor",
        model=model,
        init_from=None,
        data=None,
        column=None,
        accept_data=False,
        eval_data=None,
        preset=preset,
        overrides={**overrides, "outer.round_s": ROUND_S, "train.budget_tokens": BUDGET_TOKENS},
        seed=0,
        buckets=(),
        relay="none",
        public=True,
    )


def _train(swarm: LocalSwarm, run: Run, device: str, channel: Channel) -> Sequence[ValidationPoint]:
    """Return the validation curve from before the run's end, which comes without any decay of the learning rate."""
    guest, aggregator = swarm

    def wait_until(goal: str, condition: Callable[[NodeStatistics, NodeStatistics], bool]) -> NodeStatistics:
        channel.begin(f"waiting until {goal}", 0)
        end_s = time.monotonic() + TIMEOUT_S
        last_cause = ""
        while True:
            for node in swarm:
                node.check()
            of_guest = guest.statistics()
            of_aggregator = aggregator.statistics()
            if of_guest is not None and of_aggregator is not None and condition(of_guest, of_aggregator):
                return of_aggregator
            cause = _explain_wait(of_guest)
            if cause != last_cause:
                channel.begin(f"waiting until {goal}{cause}", 0)
                last_cause = cause
            if time.monotonic() > end_s:
                raise SpikemeshError(f"gave up after {format_duration(TIMEOUT_S)} of waiting until {goal}{cause}.")
            time.sleep(POLL_S)

    def measure_free_bytes() -> int | None:
        return make_meter(device).measure_free_bytes() if device in GPU_DEVICES else None

    aggregator.start(str(run.path))
    guest.start(aggregator.wait_for_ticket())
    wait_until("the guest has credit", lambda stats, _: stats.num_own_updates >= NUM_ROUNDS)

    free_before = measure_free_bytes()
    guest.folder.write_pause(Pause(time.time()))
    wait_until("it pauses", lambda stats, _: stats.worker is not None and stats.worker.state == "paused")
    time.sleep(2 * PARK_AFTER_S)
    free_after = measure_free_bytes()
    if free_before is not None and free_after is not None:
        text = f"the card's free memory went from {format_bytes(free_before)} to {format_bytes(free_after)}"
        channel.send(Row("pause", text))

    guest.folder.write_pause(None)
    wait_until("it has more credit", lambda stats, _: stats.num_own_updates >= 2 * NUM_ROUNDS)
    curve = wait_until("the model is scored", _has_verdict).validation_curve
    run.steer(tokens=run.settings().num_tokens)
    wait_until("the run has finished", _has_finished)
    return curve


def _is_harmed(curve: Sequence[ValidationPoint]) -> bool:
    return not curve[-1].bits_per_byte < MAX_LOSS_RATIO * curve[0].bits_per_byte


def _has_verdict(guest: NodeStatistics, aggregator: NodeStatistics) -> bool:
    """Return whether the model is fine, or whether the aggregator has had enough rounds to brake after a spike."""
    curve = aggregator.validation_curve
    return len(curve) > 1 and (not _is_harmed(curve) or guest.num_own_updates >= MAX_ROUNDS)


def _explain_wait(guest: NodeStatistics | None) -> str:
    """Return the end of a sentence on why the guest does not train, or "" if it does or was asked to pause."""
    reason = None if guest is None or guest.worker is None else guest.worker.pause_reason
    return "" if reason is None or reason.code is Code.PAUSED_ON_REQUEST else f", but {reason.text}"


def _has_finished(guest: NodeStatistics, aggregator: NodeStatistics) -> bool:
    is_scored = any(point.digest == aggregator.digest for point in aggregator.validation_curve)
    return aggregator.progress >= 1 and is_scored and guest.digest == aggregator.digest
