"""Collect the new points of a running node's curves. The node's `Recorder` calls this once per second."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from spikemesh.notices import Level
from spikemesh.run.config.node_config import decode_path
from spikemesh.run.monitor.curves.loggers import Logger, TensorBoardLogger, WandbLogger, list_hyperparameters
from spikemesh.run.monitor.curves.points import VALIDATION_LOSS, CurveFile, Point
from spikemesh.run.monitor.metrics import list_metrics
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.session import NodeSession, Worker
from spikemesh.utils.files.os_errors import skip_if_in_use


class CurveRecorder:
    """Writes each point of the curves once, to the node's folder and to its loggers."""

    def __init__(
        self,
        session: NodeSession,
        worker: Worker | None,
        logging_errors: Callable[[str, Level], contextlib.AbstractContextManager[None]],
    ) -> None:
        self._session = session
        self._worker = worker
        self._logging_errors = logging_errors
        self._file = CurveFile(session.folder.path)
        self._loggers: dict[str, Logger] = {}
        self._is_open = not (session.config.tensorboard or session.config.wandb)
        self._num_removed = 0 if session.last_stats is None else session.last_stats.num_removed

    def open_loggers(self) -> None:
        """Call this in a thread, because libraries and servers take seconds. Until then, points wait in the worker."""
        session = self._session
        config = session.config
        settings = list_hyperparameters(session.node.ledger.genesis)
        if config.tensorboard:
            with self._logging_errors("the TensorBoard log", "warning"):
                self._loggers["the TensorBoard log"] = TensorBoardLogger(decode_path(config.tensorboard), settings)
        if config.wandb:
            with self._logging_errors("the log of Weights & Biases", "warning"):
                logger = WandbLogger(config.wandb, session.folder.path, session.node.id.hex(), settings)
                self._loggers["the log of Weights & Biases"] = logger
        self._is_open = True

    def record(self, stats: NodeStatistics) -> None:
        if not self._is_open:
            return
        if stats.num_removed != self._num_removed:
            self._num_removed = stats.num_removed
            self._file.go_back(stats.num_merged_tokens)
        measured = [] if self._worker is None else self._worker.take_points()
        measured += [
            Point(point.num_tokens, {VALIDATION_LOSS: point.bits_per_byte}) for point in stats.validation_curve
        ]
        points = self._file.select_new(measured)
        if points:
            with self._logging_errors("the curves", "debug"), skip_if_in_use():
                self._file.write(points)
        if self._loggers:
            points += self._file.select_new([_sample_node(stats)])
        for name, logger in self._loggers.items():
            with self._logging_errors(name, "debug"):
                logger.write(points)

    def close(self) -> None:
        for name, logger in self._loggers.items():
            with self._logging_errors(name, "debug"):
                logger.close()


def _sample_node(stats: NodeStatistics) -> Point:
    """Return the metrics that describe the node now. Those of training were measured earlier, and have their points."""
    metrics = [
        metric for metric in list_metrics(stats) if not metric.name.startswith(("train_", "loss_", "validation_"))
    ]
    values = {metric.name.replace("_", "/", 1): float(metric.value) for metric in metrics}
    return Point(stats.num_merged_tokens or stats.num_records, values)
