"""Keep a trainer within the limits that the machine's owner has set, also when they change."""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING

from spikemesh.lm.train.config import GPU_DEVICES
from spikemesh.lm.train.gpu.meter import make_meter
from spikemesh.notices import Code, Notice
from spikemesh.run.idle import IdleDetector
from spikemesh.run.pause import PausePolicy
from spikemesh.utils.system.activity import CpuMeter

if TYPE_CHECKING:
    from spikemesh.lm.train import Trainer
    from spikemesh.run.config.node_config import NodeConfig
    from spikemesh.run.session import NodeSession


class TrainingLimits:
    """Applies the options `max-load`, `hours`, `yield-gpu` and `only-idle`.

    Args:
        has_ranks: Whether `torchrun` has started further processes that compute the steps.
    """

    def __init__(self, session: NodeSession, trainer: Trainer, *, pause_on_battery: bool, has_ranks: bool) -> None:
        self._session = session
        self._sharing = trainer.sharing
        self._device = trainer.step.model.plan.device
        self._pause_on_battery = pause_on_battery
        self._root_pid = os.getppid() if has_ranks else None  # The other ranks are children of torchrun too.
        self._lock = threading.Lock()
        self._config = session.live_config.read()
        self._sharing.options.max_load = self._config.max_load
        self._sharing.options.idle = self._make_idle_detector(self._config)
        self._pauses = self._make_pause_policy(self._config)

    def get_pause_reason(self) -> Notice | None:
        """Apply any new limits, and return why training is paused, or None if it may run. Any thread may call this."""
        with self._lock:
            self._follow(self._session.live_config.read())
        return self._pauses.get_reason() or self._sharing.pause_reason

    def _follow(self, config: NodeConfig) -> None:
        old = self._config
        if config is old:
            return
        self._config = config
        self._sharing.options.max_load = config.max_load
        # A new detector knows nothing of a game that is running, so other changes keep the old one.
        if (config.yield_gpu, config.only_idle) != (old.yield_gpu, old.only_idle):
            self._sharing.options.idle = self._make_idle_detector(config)
        self._pauses = self._make_pause_policy(config)

    def _make_pause_policy(self, config: NodeConfig) -> PausePolicy:
        idle = self._sharing.options.idle
        return PausePolicy(self._session.folder.path, config.hours, idle, pause_on_battery=self._pause_on_battery)

    def _make_idle_detector(self, config: NodeConfig) -> IdleDetector | None:
        gpu = None
        if self._device in GPU_DEVICES and (config.yield_gpu or config.only_idle):
            gpu = make_meter(self._device)
        if gpu is not None and gpu.measure_total() is None:
            text = "this card's driver does not tell its load, so training cannot yield to a game by itself"
            hint = "Run `spikemesh pause FOLDER` before you play."
            self._sharing.options.emit(Notice.warning(Code.GPU_NOT_MEASURED, text, hint=hint))
        cpu = CpuMeter(self._root_pid) if config.only_idle else None
        return IdleDetector(cpu, gpu) if cpu or gpu else None
