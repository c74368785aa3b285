"""Pass a node's curves and its run's hyperparameters to TensorBoard and to Weights & Biases."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

from spikemesh.errors import SpikemeshError
from spikemesh.run.monitor.curves.points import Point
from spikemesh.swarm.crdt import Genesis
from spikemesh.utils.files.os_errors import os_errors

Hyperparameter = bool | int | float | str

MAX_VALUE_CHARS = 200
"""A longer value, such as the merges of a tokenizer, is data and not a hyperparameter."""


def list_hyperparameters(genesis: Genesis) -> dict[str, Hyperparameter]:
    """Return the settings that a run has started with, by their names for `--set`."""
    values: dict[str, Hyperparameter] = {"model": genesis.architecture}
    for section, config in (("model", genesis.model), ("train", genesis.train), ("outer", genesis.outer)):
        for name, value in config.items():
            plain = value if isinstance(value, Hyperparameter) else json.dumps(value, default=repr)
            if len(str(plain)) <= MAX_VALUE_CHARS:
                values[f"{section}.{name}"] = plain
    return values


class Logger(Protocol):
    """Another program's log."""

    def write(self, points: Sequence[Point]) -> None: ...

    def close(self) -> None: ...


class TensorBoardLogger(Logger):
    """Writes scalars whose step is their number of tokens. Raises `StoreError` if `folder` cannot be written."""

    def __init__(self, folder: Path, hyperparameters: Mapping[str, Hyperparameter]) -> None:
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        with os_errors("writing to", folder):
            self._writer = EventFileWriter(str(folder))
        self._add(hparams_pb(dict(hyperparameters)), step=0)

    def write(self, points: Sequence[Point]) -> None:
        from tensorboard.plugins.scalar.summary_v2 import scalar_pb

        for point in points:
            for name, value in point.values.items():
                self._add(scalar_pb(name, value), point.num_tokens)
        self._writer.flush()

    def _add(self, summary: object, step: int) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        self._writer.add_event(Event(summary=summary, step=step, wall_time=time.time()))

    def close(self) -> None:
        self._writer.close()


class WandbLogger(Logger):
    """Logs to a run of Weights & Biases, whose charts have the axis `tokens`. The constructor waits for its server.

    Args:
        folder: The node's folder, which gets the library's files, and whose name the run gets.
        node_id: The node's key in hex. A node that starts again continues the same run.

    Raises:
        SpikemeshError: If the library refuses, as without a login.
    """

    def __init__(self, project: str, folder: Path, node_id: str, hyperparameters: Mapping[str, Hyperparameter]) -> None:
        import wandb

        # By default, the library also uploads the command line and the console's output. Both may have a ticket.
        settings = wandb.Settings(
            console="off",
            disable_git=True,
            save_code=False,
            x_disable_meta=True,
            x_disable_stats=True,
            x_disable_machine_info=True,
            x_save_requirements=False,
        )
        try:
            self._run = wandb.init(
                project=project,
                dir=folder,
                id=node_id[:16],
                name=folder.absolute().name,
                config=dict(hyperparameters),
                resume="allow",
                reinit="create_new",
                settings=settings,
            )
        except wandb.Error as error:
            raise SpikemeshError(str(error)) from error
        self._run.define_metric("*", step_metric="tokens")

    def write(self, points: Sequence[Point]) -> None:
        # The library's own step must ascend, but a validation loss arrives after later training losses.
        for point in points:
            self._run.log({**point.values, "tokens": point.num_tokens})

    def close(self) -> None:
        self._run.finish()
