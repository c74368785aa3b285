"""Present the user's training loop to the node as a `node.volunteer.Trainer`.

The node's round loop calls this trainer in a worker thread, exactly as it calls the built-in one. But instead of taking
steps, `AttachedTrainer.train` waits until the user's loop has taken them.

Only `train` exchanges weights between the model and the mirror. The model is therefore left alone while an update is
computed and published, and never lacks the changes that are on their way into the merged weights.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy.typing as npt
import torch
from torch import Tensor

from spikemesh.diloco.attached.description import compute_fingerprint, find_lr_multipliers, find_peak_lr
from spikemesh.diloco.attached.loop_thread import POLL_S, LoopThread
from spikemesh.diloco.attached.mirror import Mirror, to_numpy
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.outer import OuterConfig, OuterOptimizer
from spikemesh.diloco.outer.optimizer import Update
from spikemesh.errors import UpdateOutOfScale
from spikemesh.run.attached_model import AttachConfig, is_same_fingerprint, read_local_file, unpack_masks
from spikemesh.run.pause import PausePolicy
from spikemesh.run.session import NodeSession
from spikemesh.swarm.codec import LazyTensor, iter_tensor_file_parts, read_metadata
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.node import TrainingPlan, Volunteer
from spikemesh.utils.coordinates import Vector
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.atomic import make_folder

logger = logging.getLogger("spikemesh")

MAX_LAG = 0.25
"""The fraction of a round that the loop may train while the previous round is being published.

The outer step's momentum assumes that training corrects it before the next update, so it must not arrive later.
"""

MAX_WAIT_S = 30.0
"""The longest that one step waits for the node. It waits only for computation and the disk, never for the network."""


class _StepReport(NamedTuple):
    loss: float
    num_tokens: int
    spike_rate: None = None


class AttachedTrainer:
    """The state that the user's thread and the node's threads share.

    The two never change it at the same time, because a node's thread waits while the user's thread works for it. The
    exceptions are the counters `step` and `num_tokens`, and `loss`, which only the user's thread writes.

    Args:
        theta: The merged weights to start from.
        sync_every: The number of steps per round, or None for the run's.
    """

    def __init__(
        self, model: AttachedModel, loop: LoopThread, session: NodeSession, theta: Vector, sync_every: int | None
    ) -> None:
        ledger = session.node.ledger
        self._model, self._loop, self._folder = model, loop, session.folder
        self._is_new_run = session.node.id == ledger.genesis.founder and not ledger.records.num_visible
        self._config = AttachConfig.from_dict(ledger.genesis.train)
        self._sync_every = sync_every or self._config.sync_every
        masks = unpack_masks(ledger.genesis, session.initial_weights)
        self._masks = {name: torch.from_numpy(mask) for name, mask in masks.items()}
        self.mirror = Mirror(model, self._masks, theta)
        self._outer = OuterOptimizer(
            self.mirror.module,
            OuterConfig.from_dict(ledger.genesis.outer),
            fixed_point_exponent=ledger.genesis.fixed_point_exponent,
            lr_multipliers=dict(zip(self.mirror.module, find_lr_multipliers(model), strict=True)),
            evaluate=partial(self.compute_loss, self.mirror.values) if model.can_evaluate else None,
            base=theta,
            scratch_folder=session.folder.path,
        )
        self._fingerprints = {t.name: t.identity for t in ledger.genesis.local_tensors if t.kind == "frozen"}
        self._versions = {name: parameter._version for name, parameter in model.tensors.frozen.items()}
        self._initial_lr = find_peak_lr(model.optimizers)
        self._round_lr = self._initial_lr  # The highest learning rate that the schedule has reached.
        self._buffers: dict[str, Tensor] = {}
        self._wake = threading.Event()
        self._is_stale = self._is_reset = self._is_finishing = self._is_last_round = self._has_clipped = False
        self._first_step = self._round_start = self._reported_step = self._reported_tokens = self._counted_tokens = 0
        self._wait_from_step = self._sync_every
        self.step = self.num_tokens = 0
        self.loss: float | Tensor = math.nan
        self.is_flushed = False
        """Whether all training up to `finish` has been published, or was discarded by a rollback or the self-check."""

    def make_volunteer(self, session: NodeSession) -> Volunteer:
        """Return the round loop. This is called again if the node restarts with a new key."""
        pauses = PausePolicy(session.folder.path)
        self._volunteer = Volunteer(
            node=session.node,
            trainer=self,
            plan=TrainingPlan(num_rounds=None, inner_steps=self._sync_every),
            folder=session.folder.path,
            clock=session.node.clock,
            get_pause_reason=lambda: "" if self._is_finishing else pauses.get_reason(),
        )
        return self._volunteer

    # --- In the user's thread

    def load(self, genesis: Genesis) -> None:
        """Load the run's weights and this worker's saved buffers into the model, and save the frozen parameters."""
        model, folder = self._model, self._folder
        for name, mask in self._masks.items():
            model.write_mask(name, mask)
        self.mirror.overwrite_model()
        for name, values in read_local_file(folder.buffers_path).items():
            if name in model.tensors.buffers and model.tensors.buffers[name].tensor.shape == values.shape:
                model.write_buffer(name, torch.tensor(values))
        if folder.buffers_path.exists():
            self.step = self._first_step = int(read_metadata(folder.buffers_path.read_bytes()).get("step", 0))
        self._round_start = self._reported_step = self.step
        self._wait_from_step = self.step + self._sync_every
        make_folder(folder.frozen_path.parent)
        if self._is_new_run and not folder.buffers_path.exists():  # These buffers belong to the initial weights.
            self._save_buffers(model.read_buffers())
        # An adapter is exported without its base model, which can be far larger.
        if model.tensors.frozen and not genesis.model and not folder.frozen_path.exists():
            frozen = {name: self._read_lazily(name, values) for name, values in model.tensors.frozen.items()}
            write_file_atomic(folder.frozen_path, iter_tensor_file_parts(frozen))

    def _read_lazily(self, name: str, parameter: Tensor) -> LazyTensor:
        dtype = to_numpy(torch.empty(0, dtype=parameter.dtype)).dtype
        return LazyTensor(dtype, (*parameter.shape,), lambda: [to_numpy(self._model.read(name))])

    def after_step(self, is_running: Callable[[], bool]) -> None:
        """Count a step, and do the work that the node is waiting for. `is_running` is False if the node has failed."""
        self.step += 1
        if self.step >= self._wait_from_step:
            self._wake.set()
        end_s = time.monotonic() + MAX_WAIT_S
        self._loop.serve(
            lambda: (
                self.step >= self._wait_from_step and is_running() and not self.is_blocked and time.monotonic() < end_s
            )
        )

    @property
    def has_stepped(self) -> bool:
        return self.step > self._first_step

    @property
    def is_blocked(self) -> bool:
        return self._volunteer.is_blocked

    def finish(self) -> None:
        """Make the current round the last. Serve the loop's queue afterward, until `is_flushed`."""
        self._is_finishing = True
        self._wake.set()

    def _exchange(self) -> bool:
        """Bring the model and the mirror up to date with each other. Return whether that has ended a round."""
        if self._is_reset:
            self.mirror.overwrite_model()
            self._model.reset_training_state()
            self._round_start = self.step
        else:
            self.mirror.exchange()
        self._round_lr = max(self._round_lr, find_peak_lr(self._model.optimizers))
        self._is_stale = self._is_reset = False
        if not self._is_round_due():
            self._wait_from_step = self._round_start + self._sync_every
            return False
        num_rounds = max(self.round_steps, self._sync_every) / self._config.sync_every
        self._outer.max_change = self._config.max_change * num_rounds * self._round_lr / self._initial_lr
        self._round_start, self._is_last_round, self._is_stale = self.step, self._is_finishing, True
        self._wait_from_step = self.step + int(MAX_LAG * self._sync_every)
        self._buffers = self._model.read_buffers()
        self._check_frozen()
        return True

    def _is_round_due(self) -> bool:
        if self._is_finishing:
            return self.has_stepped and not self._is_last_round
        return self.round_steps >= self._sync_every

    def _check_frozen(self) -> None:
        for name, version in [*self._versions.items()]:
            if (new_version := self._model.tensors.frozen[name]._version) != version:
                self._versions[name] = new_version
                if not is_same_fingerprint(compute_fingerprint(self._model.read(name)), self._fingerprints[name]):
                    logger.warning(
                        "spikemesh: %s has changed, but the change is not shared, because the parameter was frozen or "
                        "in no optimizer when the run was created. To train it, start a new run",
                        name,
                    )
                    return self._versions.clear()

    def _evaluate_weights(self, theta: Vector) -> float:
        with self.mirror.lend(theta):
            return self._model.evaluate()

    # --- In the node's threads

    def compute_loss(self, theta: Vector) -> float:
        """Return the held-out loss of the weights `theta`, which the user's thread measures after its next step."""
        return self._loop.call(partial(self._evaluate_weights, theta))

    @property
    def round_steps(self) -> int:
        return self.step - self._round_start

    def evaluate(self) -> float | None:
        loss = self.compute_loss(self._outer.base) if self._model.can_evaluate else math.nan
        return loss if math.isfinite(loss) else None

    def train(
        self, num_steps: int, progress: float, poll: Callable[[], Vector | None], on_step: Callable[[Any], None]
    ) -> None:
        while True:
            self._wake.clear()
            if (theta := poll()) is not None:
                self.rebase(theta)
                del theta
            has_ended = (self._is_stale or self._is_round_due()) and self._loop.call(self._exchange)
            self._report(on_step)
            if has_ended:
                return
            self.is_flushed = self._is_finishing and not self._is_round_due()
            self._wake.wait(POLL_S)

    def _report(self, on_step: Callable[[_StepReport], None]) -> None:
        self._outer.num_tokens += (num_tokens := self.num_tokens - self._counted_tokens)
        self._counted_tokens += num_tokens
        for _ in range(self.step - self._reported_step):
            on_step(_StepReport(float(self.loss), self._counted_tokens - self._reported_tokens))
            self._reported_step, self._reported_tokens = self._reported_step + 1, self._counted_tokens

    def rebase(self, theta: Vector) -> None:
        self._outer.rebase(theta)
        self._is_stale = True

    def reset(self, theta: Vector) -> None:
        self._outer.reset(theta)
        self._is_stale = self._is_reset = True

    def compute_update(self, num_authors: int, staleness: float) -> Update:
        if self._is_last_round:  # There is no later round in which to send the rest.
            self._outer.config = OuterConfig(topk_fraction=1.0)
        try:
            update = self._outer.compute_update(num_authors, staleness)
        except UpdateOutOfScale as error:
            raise UpdateOutOfScale(f"{error}. To allow it, start a new run with a larger `max_change`") from error
        if update.is_clipped and not self._has_clipped:
            self._has_clipped = True
            logger.warning(
                "spikemesh: some weights changed by more than this run's updates can hold, so the merged model will "
                "lag behind. Start a new run with `max_change` above %.2g",
                self._config.max_change,
            )
        self._save_buffers(self._buffers)
        return update

    def _save_buffers(self, buffers: Mapping[str, Tensor]) -> None:
        """Save the buffers and the step. A buffer that contains NaN does not replace its saved copy."""
        path, arrays = self._folder.buffers_path, {name: to_numpy(values) for name, values in buffers.items()}
        if diverged := {name for name, values in buffers.items() if values.isnan().any()}:
            arrays |= {name: values for name, values in read_local_file(path).items() if name in diverged}
        write_file_atomic(path, iter_tensor_file_parts(arrays, {"step": str(self._round_start)}))

    def state(self) -> dict[str, npt.NDArray[Any]]:
        """Return nothing. Saving the unsent changes in every round would take longer than publishing the rest."""
        return {}

    def load_state(self, state: Mapping[str, Vector], /) -> None: ...
