"""Connect the user's model to the `Learner`, which turns its training into updates.

`AttachedNode` creates one `AttachedLocalModel`, which builds the learner and answers its questions: what the held-out
loss is, which buffers to publish, and how large a change is plausible. An update with a larger change is withheld. The
learner works on the *mirror*, a float32 copy of the weights, so that the user's loop can train on meanwhile.
"""

from __future__ import annotations

import torch

from spikemesh.diloco.attached.buffers import SharedBuffers
from spikemesh.diloco.attached.description import find_lr_multipliers, find_peak_lr
from spikemesh.diloco.attached.local_state import LocalState
from spikemesh.diloco.attached.model import AttachedModel
from spikemesh.diloco.attached.weights import AttachedWeights
from spikemesh.diloco.attached_model import AttachConfig, unpack_masks
from spikemesh.diloco.learner import Learner, LocalModel, RoundSummary
from spikemesh.diloco.mirror import Mirror
from spikemesh.diloco.outer import OuterConfig, OuterOptimizer
from spikemesh.diloco.outer.result import RoundResult
from spikemesh.diloco.round_length import RoundLength
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.run.session import NodeSession
from spikemesh.utils.coordinates import LrMultiplier, Vector


class AttachedLocalModel(LocalModel):
    """The user's model and optimizers. The constructor loads the run's merged weights and buffers into the model.

    Attributes:
        learner: The learner of this model.
        local: The tensors that are not shared.
        node: The node that the model trains for. Replace it if the node restarts with a new key.
        digest: The hash of the merged weights and buffers that were loaded at the start, or by `load_merged_model`.
    """

    def __init__(self, model: AttachedModel, session: NodeSession, round_length: RoundLength) -> None:
        self.node = session.node
        ledger = session.node.ledger
        genesis = ledger.genesis
        self._model = model
        self._config = AttachConfig.from_run(genesis.train)
        self._initial_lr = find_peak_lr(model.optimizers)
        self._peak_lr = self._initial_lr  # The highest learning rate that the schedule has reached.
        self._has_clipped = False

        replica = ledger.replica
        theta = ledger.materialize(replica.accumulator)
        masks = {name: torch.from_numpy(mask) for name, mask in unpack_masks(genesis, session.initial_weights).items()}
        for name, mask in masks.items():
            model.write_mask(name, mask)
        self._weights = AttachedWeights(model, masks)
        self._mirror = Mirror(self._weights, theta)
        multipliers = zip(self._weights.spans.values(), find_lr_multipliers(model), strict=True)
        outer = OuterOptimizer(
            self._mirror,
            OuterConfig.from_run(genesis.outer),
            fixed_point_exponent=genesis.fixed_point_exponent,
            lr_multipliers=[LrMultiplier(span, factor) for span, factor in multipliers],
            merged=theta,
            scratch_folder=session.folder.path,
            max_change_advice="To allow it, start a new run with a larger `max_change`",
        )

        self._buffers = SharedBuffers(model, genesis, session.initial_weights)
        self.local = LocalState(model, session.folder, genesis)
        self.local.start()
        self._buffers.load(replica)
        self.digest = replica.digest.hex()
        self.learner = Learner(
            self,
            outer,
            round_length,
            mirror=self._mirror,
            can_evaluate=model.can_evaluate,
            saves_state=False,  # Saving the unsent changes would take longer than publishing the rest.
            step=self.local.step,
        )
        self._first_step = self.local.step
        self._initial_hash = self._weights.compute_hash()

    @property
    def has_stepped(self) -> bool:
        """Whether the loop has taken a step since `attach`."""
        return self.learner.step > self._first_step

    def has_changed(self) -> bool:
        """Before the first step, return whether anything but the run has changed the weights."""
        return self._weights.compute_hash() != self._initial_hash

    def summarize_round(self, num_steps: int, num_workers: int) -> RoundSummary:
        self.local.check()
        # The run's limit holds for `sync_every` steps at the initial learning rate, so scale it by both.
        num_rounds = max(num_steps, self.learner.round_length.num_steps) / self._config.sync_every
        max_change = self._config.max_change * num_rounds * self._peak_lr / self._initial_lr
        return RoundSummary(max_change, self._buffers.collect_changes().encode())

    def compute_loss(self, theta: Vector) -> float:
        # Trained buffers, such as BatchNorm's statistics, would not fit the initial weights.
        return self._model.evaluate(with_initial_buffers=theta is self.node.ledger.theta0)

    def reset(self) -> None:
        self._model.reset_training_state()
        self._buffers.load(self.node.ledger.replica)

    def note_new_weights(self) -> None:
        replica = self.node.ledger.replica
        if self._buffers.reset != replica.records.manifest.body.reset:  # The admin may have removed updates.
            self._buffers.load(replica)
        self._peak_lr = max(self._peak_lr, find_peak_lr(self._model.optimizers))
        if not self.has_stepped:
            self._initial_hash = self._weights.compute_hash()

    def note_update(self, result: RoundResult, step: int) -> None:
        if result.is_clipped and not self._has_clipped:
            self._has_clipped = True
            max_change = self._config.max_change
            text = "some weights changed by more than this run's updates can hold, so the merged model will lag behind"
            hint = f"Start a new run with `max_change` above {max_change:.2g}."
            log_notice(Notice.warning(Code.UPDATE_CLIPPED, text, hint=hint, max_change=max_change))
        self.local.save_step(step)

    def finish(self) -> None:
        """After the node has stopped, compare and save the tensors that are not shared."""
        self.local.finish(has_stepped=self.has_stepped)

    def list_unpublished_buffers(self) -> list[str]:
        """Return the buffers that the loop has changed without taking a step, so that no update has carried them."""
        return [] if self.has_stepped else sorted(self._buffers.collect_changes().arrays)

    def load_merged_model(self) -> None:
        """After the node has stopped, replace the model's weights and buffers by the merged ones."""
        ledger = self.node.ledger
        replica = ledger.replica
        self.learner.outer.reset(ledger.materialize(replica.accumulator))
        self._mirror.overwrite_model()
        self._buffers.load(replica)
        self.digest = replica.digest.hex()
