"""Let a trainer take only as much of its device's time and memory as the machine's owner can spare."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import torch

from spikemesh.errors import GpuLost, InsufficientMemory
from spikemesh.lm.train.config import GPU_DEVICES, DevicePlan
from spikemesh.lm.train.failures import explain_out_of_memory
from spikemesh.lm.train.gpu import room
from spikemesh.lm.train.gpu.faults import explain_lost_gpu
from spikemesh.lm.train.gpu.parking import Parking
from spikemesh.lm.train.memory import USABLE_FRACTION, estimate_training_bytes, iter_candidates
from spikemesh.lm.train.step import TrainingStep
from spikemesh.notices import Code, Notice
from spikemesh.run.gpu_claims import list_claims, write_claim
from spikemesh.run.idle import IdleDetector
from spikemesh.utils.system.supervisor import GPU_LOST, read_supervision
from spikemesh.utils.units import format_bytes

PARK_AFTER_S = 3.0
"""A shorter wait is not worth moving gigabytes over the bus twice."""
BURST_S = 1.0
"""A large model's step can take a minute. This often within it, the trainer sees whether to rest or to give way."""
MAX_REST_S = 0.25
"""A longer rest is taken in parts, between which the loop serves its rounds."""

ROOM_PERIOD_S = 5.0
ROOM_TOLERANCE = 0.1
"""The plan stays while the room changes by less than this share, which keeps what running out of memory has taught."""
CAP_FRACTION = 0.95
"""The rest of the room is for what libraries allocate outside of torch."""

SLOWDOWN = 1.5
NUM_SLOW_BURSTS = 3
"""This many bursts in a row that are `SLOWDOWN` times slower than the fastest suggest a game or a full card."""


@dataclass(kw_only=True)
class SharingOptions:
    """What the node's owner has chosen. Another thread may change it while the trainer runs.

    Attributes:
        max_load: The percentage of the time in which the device may compute.
        may_replan: False if the owner has fixed the micro-batch.
        idle: Notices other programs on the GPU, if training yields to them.
        emit: Tells the owner about a new plan.
    """

    max_load: int = 100
    may_replan: bool = False
    idle: IdleDetector | None = None
    emit: Callable[[Notice], None] = lambda _: None


class DeviceSharing:
    """The rules by which a trainer uses its device. Only the loop's thread may call the methods.

    `max_load` applies to any device, and everything else only to a GPU.

    Attributes:
        pause_reason: Why the GPU cannot take the trainer now, or None if it can. Any thread may read it.
        must_halt: Returns whether the user is waiting for a pause or a stop. It is asked only during a long step.
    """

    def __init__(self, step: TrainingStep, options: SharingOptions) -> None:
        self.options = options
        self.pause_reason: Notice | None = None
        self.must_halt: Callable[[], bool] = lambda: False
        self._step = step
        self._device = step.model.plan.device
        self._parking = Parking(step)
        self._pace = _Pace()
        self._used_at_s = time.monotonic()
        self._measured_at_s = -math.inf
        self._planned_room_bytes = 0.0
        if self._is_gpu:
            write_claim(room.get_uuid(self._device), self)

    @property
    def _is_gpu(self) -> bool:
        return self._device in GPU_DEVICES

    def prepare_step(self) -> bool:
        """Return whether a step may start now. If not, this has either rested a little or set `pause_reason`."""
        if self._rest():
            return False
        if not self._is_gpu:
            return True

        self._look_for_games()
        self._follow_room()
        if self.pause_reason is None:
            try:
                self.unpark()
            except InsufficientMemory:  # Another program has taken the room since it was measured.
                self._pause_for_memory()
        return self.pause_reason is None

    @contextmanager
    def stepping(self) -> Iterator[None]:
        """Take a step within this block. A long one is cut short soon after `must_halt` returns True."""
        self.unpark()
        model = self._step.model
        model.may_continue = self._take_break
        self._pace.start_burst()
        try:
            yield
        finally:
            model.may_continue = lambda: True
        if self._is_gpu and self.options.max_load < 100:  # The optimizer's kernels may still be running.
            torch.accelerator.synchronize()
        self._end_burst()

    def _take_break(self) -> bool:
        """Between two micro-batches, rest or yield to a game if that is due. Return whether the step continues."""
        if not self._pace.is_burst_full:
            self._pace.num_passes += 1
            return True
        self._step.model.synchronize()
        self._end_burst()
        if self._is_gpu:
            self._look_for_games()
        while not self.must_halt() and self._rest():
            pass
        self._pace.start_burst()
        return not self.must_halt()

    def _end_burst(self) -> None:
        self._used_at_s = time.monotonic()
        self._pace.end_burst(self.options.max_load)

    def _rest(self) -> bool:
        """Sleep a little if `max_load` asks for that, and return whether it does."""
        rest_s = self._pace.rest_until_s - time.monotonic()
        if rest_s > 0:
            time.sleep(min(rest_s, MAX_REST_S))
        return rest_s > 0

    def _look_for_games(self) -> None:
        has_slowed_down = self._pace.take_slowdown()
        if has_slowed_down:  # Memory that has spilled counts as ours, and would hide that the card is full.
            # Unlike our own `empty_cache`, torch's skips garbage collection, which is too slow for each slowdown.
            torch.accelerator.empty_cache()
            self._measured_at_s = -math.inf
        if (idle := self.options.idle) is not None:
            idle.hold_still_if_due(self._hold_still, is_urgent=has_slowed_down)

    def pause_if_room_was_taken(self) -> bool:
        """After a step has not fit at all, pause if another program is the cause. Return whether one is."""
        if not (self._is_gpu and self._planned_room_bytes):
            return False
        self.park()
        if self._measure_own_room() > (1 - ROOM_TOLERANCE) * self._planned_room_bytes:
            return False
        self._pause_for_memory()
        return True

    def note_waiting(self) -> None:
        """Call this every second or so while the loop waits for anything. It frees the GPU after a moment."""
        if not self._is_gpu:
            return
        try:
            with explain_lost_gpu(self._device):
                if time.monotonic() - self._used_at_s >= PARK_AFTER_S:
                    self.park()
                if self.pause_reason is None or self.pause_reason.code is Code.PAUSED_FOR_MEMORY:
                    self._follow_room()
        except GpuLost as error:
            if not self._parking.is_parked or read_supervision() is None:
                raise
            # The work is safe in main memory, and the node saves it when it stops for its restart.
            self.pause_reason = Notice.warning(Code.GPU_LOST, f"training is paused, because {error.problem}")

    def park(self) -> None:
        """Free the GPU until the trainer computes again."""
        if self._is_gpu and not self._parking.is_parked:
            self._parking.park()
            room.release_memory(self._device)

    def unpark(self) -> None:
        """Make sure that the trainer's tensors are on their device. Raise `InsufficientMemory` if they do not fit."""
        if self._parking.is_parked:
            with explain_out_of_memory():
                self._parking.unpark()
            self._used_at_s = time.monotonic()

    @contextmanager
    def visiting(self) -> Iterator[None]:
        """Use the trainer only within this block. Its end frees the GPU, because the process may have other work.

        Raises:
            GpuLost: In place of the error with which the GPU has stopped working.
        """
        with explain_lost_gpu(self._device):
            try:
                yield
            finally:
                if self._is_gpu and not GPU_LOST.is_set():
                    self.park()
                    room.cap_memory(self._device, math.inf)
                self._planned_room_bytes = 0.0
                self._measured_at_s = -math.inf

    def _hold_still(self, duration_s: float) -> None:
        torch.accelerator.synchronize()
        time.sleep(duration_s)

    def _follow_room(self) -> None:
        """Choose the fastest plan that fits the GPU's free memory, or pause if none does."""
        if time.monotonic() - self._measured_at_s < ROOM_PERIOD_S:
            return
        self._measured_at_s = time.monotonic()
        if not self.options.may_replan:
            self.pause_reason = None  # The next step tries whether the owner's plan fits.
            return
        own_bytes = self._measure_own_room()
        if abs(own_bytes - self._planned_room_bytes) < ROOM_TOLERANCE * self._planned_room_bytes:
            return

        model = self._step.model
        replayed = self._device == "cuda" and model.family.hooks.can_replay and not model.has_shortcut_failed
        largest = replace(model.plan, micro_batch=self._step.config.batch_size, checkpointing=False, replayed=replayed)
        fitting = (plan for plan in iter_candidates(model.family, largest) if self._needs(plan) <= own_bytes)
        plan = next(fitting, None)
        if plan is None:
            self._pause_for_memory()
            return
        self.pause_reason = None
        self._planned_room_bytes = own_bytes
        if plan != model.plan:
            model.release()
        room.empty_cache()
        room.cap_memory(self._device, CAP_FRACTION * room.measure_room(self._device))
        if plan != model.plan:
            model.plan = plan
            self._pace.forget_speed()
            text = f"the GPU now has room for {format_bytes(own_bytes)}; continuing with: {plan}"
            self.options.emit(Notice.info(Code.PLAN_CHANGED, text, plan=str(plan)))

    def _measure_own_room(self) -> int:
        """Return the room of this process, without the part of an aggregator in it."""
        claimed_bytes = sum(claim.num_bytes for claim in list_claims(room.get_uuid(self._device)) if claim.is_own)
        return room.measure_room(self._device) - claimed_bytes

    def _needs(self, plan: DevicePlan) -> float:
        return estimate_training_bytes(self._step.model.family, self._step.config, plan) / USABLE_FRACTION

    def _pause_for_memory(self) -> None:
        self._parking.park()
        room.release_memory(self._device)
        self._planned_room_bytes = 0.0
        text = "training is paused until other programs leave enough of the GPU's memory"
        self.pause_reason = Notice.warning(Code.PAUSED_FOR_MEMORY, text)


class _Pace:
    """Times the *bursts*, in which the device works without a break. A burst is a short step, or a part of a long one.

    Attributes:
        num_passes: The micro-batches that the current burst has begun.
        rest_until_s: When the next burst may start, as a value of `time.monotonic`.
    """

    def __init__(self) -> None:
        self.num_passes = 0
        self.rest_until_s = -math.inf
        self._start_s = 0.0
        self._pass_s = BURST_S
        self._fastest_pass_s = math.inf
        self._num_slow_bursts = 0

    @property
    def is_burst_full(self) -> bool:
        """The clock could not tell, because the host launches passes long before a GPU runs them."""
        return self.num_passes * self._pass_s >= BURST_S

    def start_burst(self) -> None:
        self.num_passes = 1
        self._start_s = time.monotonic()

    def end_burst(self, max_load: int) -> None:
        end_s = time.monotonic()
        duration_s = end_s - self._start_s
        self.rest_until_s = end_s + duration_s * (100 / max_load - 1)
        self._pass_s = duration_s / self.num_passes
        self._fastest_pass_s = min(self._fastest_pass_s, self._pass_s)
        is_slow = self._pass_s > SLOWDOWN * self._fastest_pass_s
        self._num_slow_bursts = self._num_slow_bursts + 1 if is_slow else 0

    def take_slowdown(self) -> bool:
        """Return whether the passes have slowed down. If so, their present speed counts as normal from now on."""
        if self._num_slow_bursts < NUM_SLOW_BURSTS:
            return False
        self.forget_speed()
        return True

    def forget_speed(self) -> None:
        self._fastest_pass_s = math.inf
        self._num_slow_bursts = 0
