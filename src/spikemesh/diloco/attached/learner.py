"""The user's model as a `Learner` of the step hook. Its outer optimizer works on the mirror, in the background.

The model and the mirror exchange their changes only between jobs. The model is therefore left alone while an update is
computed and published, and never lacks the changes that are on their way into the merged weights.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import torch

from spikemesh.diloco.attached.buffers import SharedBuffers
from spikemesh.diloco.attached.company import MAX_SOLO_WEIGHT, Company
from spikemesh.diloco.attached.description import find_lr_multipliers, find_peak_lr
from spikemesh.diloco.attached.local_state import LocalState
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.round_length import RoundLength
from spikemesh.diloco.attached_model import AttachConfig, format_names, unpack_masks
from spikemesh.diloco.mirror import Mirror
from spikemesh.diloco.outer import LrMultiplier, OuterConfig, OuterOptimizer
from spikemesh.diloco.outer.result import Participation, RoundResult
from spikemesh.run.session import NodeSession
from spikemesh.swarm.codec import Tensors
from spikemesh.swarm.crdt import RecordSet
from spikemesh.utils.coordinates import Vector

logger = logging.getLogger("spikemesh")


@dataclass(frozen=True, kw_only=True)
class _RoundEnd:
    """The state of the user's loop at the end of a round, for the job that publishes the round."""

    step: int
    is_last: bool = False
    solo_weight: float | None = None


class AttachedLearner:
    """See `Learner`. The constructor loads the merged weights `theta` into the model. Call `buffers.load` next.

    Args:
        round_length: Says how many steps a round usually has.
        ask_for_loss: Lets a job wait until the user's thread has called `compute_loss`. None means that it failed.

    Attributes:
        step: The number of steps, including those of earlier sessions. The user's thread increments it.
        num_tokens: The number of tokens in this round. The user's thread increments it.
        is_finishing: Set this to make the current round the last.
        is_mirror_intact: False if an exception has interrupted a change of the weights. Nothing may then be published.
    """

    def __init__(
        self,
        model: AttachedModel,
        session: NodeSession,
        theta: Vector,
        round_length: RoundLength,
        ask_for_loss: Callable[[Vector], float | None],
    ) -> None:
        genesis = session.node.ledger.genesis
        self._model = model
        self._config = AttachConfig.from_dict(genesis.train)
        self._outer_config = OuterConfig.from_dict(genesis.outer)
        self.round_length = round_length
        self._ask_for_loss = ask_for_loss
        self._initial_lr = find_peak_lr(model.optimizers)
        self._peak_lr = self._initial_lr  # The highest learning rate that the schedule has reached.

        masks = {name: torch.from_numpy(mask) for name, mask in unpack_masks(genesis, session.initial_weights).items()}
        self.mirror = Mirror(model, masks, theta)
        multipliers = zip(self.mirror.spans.values(), find_lr_multipliers(model), strict=True)
        self.outer_optimizer = OuterOptimizer(
            self.mirror.values,
            self._outer_config,
            fixed_point_exponent=genesis.fixed_point_exponent,
            lr_multipliers=[LrMultiplier(span, factor) for span, factor in multipliers],
            evaluate=partial(ask_for_loss, self.mirror.values) if model.can_evaluate else None,
            merged=theta,
            scratch_folder=session.folder.path,
            max_change_advice="To allow it, start a new run with a larger `max_change`",
        )
        self.use_session(session)
        for name, mask in masks.items():
            model.write_mask(name, mask)
        self.mirror.overwrite_model()

        self.buffers = SharedBuffers(model, genesis, session.initial_weights)
        self._local = LocalState(model, session.folder, genesis)
        self._local.start()
        self.step = self._local.step

        self._first_step = self.step
        self._round_start = self.step
        self._last_round = _RoundEnd(step=self.step)
        self.num_tokens = 0
        self.is_finishing = False
        self.is_mirror_intact = True
        self._is_reset = False
        self._has_clipped = False

    # --- In the user's thread

    def use_session(self, session: NodeSession) -> None:
        """Work for the node of `session` from now on. A node that restarts with a new key has a new session."""
        self._node = session.node
        self._company = Company(session, self.outer_optimizer)

    @property
    def has_stepped(self) -> bool:
        return self.step > self._first_step

    @property
    def round_steps(self) -> int:
        return self.step - self._round_start

    @property
    def is_round_over(self) -> bool:
        if self.is_finishing:
            return self.has_stepped and not self._last_round.is_last
        if self.round_steps < self.round_length.num_steps:
            return False
        solo_weight = self._find_solo_weight()
        return solo_weight is None or solo_weight >= MAX_SOLO_WEIGHT

    def _find_solo_weight(self) -> float | None:
        usual_steps = self.round_length.num_steps
        return self._company.find_solo_weight(
            round_steps=self.round_steps, own_steps=self.step, usual_steps=usual_steps
        )

    def update_model(self) -> None:
        self.is_mirror_intact = False
        replica = self._node.ledger.replica
        if self._is_reset:
            self.mirror.overwrite_model()
            self._model.reset_training_state()
            self.buffers.load(replica)
            self._round_start = self.step
            self.num_tokens = 0
            self._is_reset = False
        else:
            self.mirror.exchange()
            if self.buffers.reset != replica.records.manifest.body.reset:  # They may hold what has been retracted.
                self.buffers.load(replica)
        self.is_mirror_intact = True
        self._peak_lr = max(self._peak_lr, find_peak_lr(self._model.optimizers))

    def end_round(self) -> None:
        self.update_model()
        num_rounds = max(self.round_steps, self.round_length.num_steps) / self._config.sync_every
        self.outer_optimizer.max_change = self._config.max_change * num_rounds * self._peak_lr / self._initial_lr
        solo_weight = self._find_solo_weight()
        is_dense = self.is_finishing or solo_weight is not None  # No round follows soon that could send the rest.
        self.outer_optimizer.config = OuterConfig(topk_fraction=1.0) if is_dense else self._outer_config
        self._local.check()
        self._last_round = _RoundEnd(step=self.step, is_last=self.is_finishing, solo_weight=solo_weight)
        is_guest = self._node.role == "guest"
        self.outer_optimizer.buffers = b"" if is_guest else self.buffers.collect_changes().encode()
        self.outer_optimizer.num_tokens = self.num_tokens
        self.num_tokens = 0
        self._round_start = self.step

    def finish(self) -> None:
        """After the node has stopped, compare and save the tensors that are not shared."""
        self._local.finish(has_stepped=self.has_stepped)
        changed = {} if self.has_stepped else self.buffers.collect_changes().arrays
        if changed:
            logger.warning(
                "spikemesh: discarded your changes to %s, because the optimizer took no step. Change buffers after the "
                "`with` block, or take a step to publish them",
                format_names(changed),
            )

    def compute_loss(self, theta: Vector) -> float:
        """Return the held-out loss of the weights `theta`. Trained buffers would not fit the initial weights."""
        try:
            with self.mirror.lend(theta):
                return self._model.evaluate(with_initial_buffers=theta is self._node.ledger.theta0)
        finally:
            if self._model.is_stashed:  # Ctrl-C has kept the model from getting its own weights back.
                self.is_mirror_intact = False

    # --- In jobs

    def reset_training_state(self) -> None:
        """Leave the reset to `update_model`, which runs in the user's thread."""
        self._is_reset = True
        self._company.reset()

    def evaluate(self, theta: Vector | None = None, /) -> float | None:
        if not self._model.can_evaluate:
            return None
        return self._ask_for_loss(self.outer_optimizer.merged if theta is None else theta)

    def make_update(self, participation: Participation, records: RecordSet) -> RoundResult:
        result = self._company.make_update(participation, records, self._last_round.solo_weight)
        if result.is_clipped and not self._has_clipped:
            self._has_clipped = True
            logger.warning(
                "spikemesh: some weights changed by more than this run's updates can hold, so the merged model will "
                "lag behind. Start a new run with `max_change` above %.2g",
                self._config.max_change,
            )
        self._local.save_step(self._last_round.step)
        return result

    def state(self) -> Tensors:
        """Return nothing. Saving the unsent changes in every round would take longer than publishing the rest."""
        return {}

    def load_state(self, state: Mapping[str, Vector], /) -> None: ...
