"""A toy model with which a simulated aggregator screens updates, and guests that train it.

Start an aggregator with `screening=toy.screening`, and give a node without an invite a `SimulatedGuest`.

Shape letters: A is the number of trainable parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
from blake3 import blake3
from msgspec.structs import replace

from spikemesh.errors import DataUnavailable
from spikemesh.public.aggregator.aggregator import Aggregator
from spikemesh.public.extension import PublicExtension
from spikemesh.public.fragments import split_model
from spikemesh.public.guest.guest import Guest
from spikemesh.public.guest.rounds import GuestRounds
from spikemesh.public.guest.state import Obstacle, Training, Waiting
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.public.signs import Selection, SignDelta, encode_signs, select_groups
from spikemesh.swarm.codec import sign_record
from spikemesh.swarm.crdt import WEIGHT_ONE, Record, Update
from spikemesh.swarm.crdt.guest_list import AdmissionRules, Approval, derive_code
from spikemesh.swarm.crdt.moderation import Approve
from spikemesh.swarm.node import Node
from spikemesh.utils.coordinates import Vector
from testbed.simulator.fixtures import GENESIS, STEP_TOKENS, THETA0, encode_changes

PUBLIC_GENESIS = replace(GENESIS, is_public=True, admission=AdmissionRules(is_open=True))

STEP_SIZE = 1e-3
"""The typical size of a value in an update. The optimum is about 1 away, so training never gets there."""

SIGNAL = 0.4
"""The size of the true gradient in an honest update, relative to its noise."""

ALL_GROUPS = Selection()
ALL_COORDINATES = slice(None)


class QuadraticModel:
    """A model whose loss is the mean squared distance from a fixed optimum.

    Attributes:
        screening: What an aggregator needs to screen this model's updates.
        is_available: Set this to False to make the aggregator's measurements fail, as in an outage of its data.
        num_gradients: How many gradients the aggregators have computed.
    """

    def __init__(self, theta0: npt.NDArray[np.float32] = THETA0) -> None:
        self._optimum = theta0 + np.random.default_rng(0).choice(np.array([-1, 1], np.float32), len(theta0))
        self.is_available = True
        self.num_gradients = 0
        self.screening = ScreeningModel(
            # The methods are looked up at each call, so that a test can replace them.
            compute_gradient=lambda theta: self.compute_gradient(theta),
            compare_losses=lambda thetas: [self._sample_losses(theta) for theta in thetas],
            estimate_change=lambda _: STEP_SIZE,
            round_tokens=STEP_TOKENS,
        )

    def compute_loss(self, theta: Vector) -> float:
        return float(np.mean(np.square(theta[:] - self._optimum), dtype=np.float64))

    def _sample_losses(self, theta: Vector) -> npt.NDArray[np.float64]:
        return np.full(4, self.compute_loss(theta))

    def compute_gradient(self, theta: Vector) -> npt.NDArray[np.float32]:
        if not self.is_available:
            raise DataUnavailable("the toy model's data is unavailable")
        self.num_gradients += 1
        return theta[:] - self._optimum

    def make_changes(
        self, theta: Vector, seed: int, signal: float = SIGNAL, span: slice = ALL_COORDINATES
    ) -> npt.NDArray[np.float32]:
        """Return how training changes `span` of `theta` [A]. A `signal` of 0 is noise, and a negative one harm."""
        downhill = np.sign(self._optimum[span] - theta[span])
        noise = np.random.default_rng(seed).standard_normal(len(downhill), np.float32)
        return np.float32(STEP_SIZE) * (np.float32(signal) * downhill + noise)

    def make_delta(self, theta: Vector, seed: int, signal: float = SIGNAL) -> bytes:
        """Return such changes as the encoded delta of a member."""
        return encode_changes(self.make_changes(theta, seed, signal))

    def make_signs(self, theta: Vector, seed: int, signal: float = SIGNAL, selection: Selection = ALL_GROUPS) -> bytes:
        """Return such changes as the encoded delta of a guest."""
        return to_signs(self.make_changes(theta, seed, signal), selection)


def to_signs(changes: npt.NDArray[np.float32], selection: Selection = ALL_GROUPS) -> bytes:
    return bytes(encode_signs([SignDelta.from_values(changes, selection)], len(changes)))


def approve(*keys: bytes) -> Approve:
    """Return the action with which the admin approves the codes of these keys."""
    return Approve(tuple(Approval(derive_code(key)) for key in keys))


def get_guest(node: Node) -> Guest:
    """Return the guest's side of a node of a public run."""
    assert isinstance(node.extension, PublicExtension)
    return node.extension.guest


def get_aggregator(node: Node) -> Aggregator:
    """Return the aggregator's side of a node that can screen updates."""
    assert isinstance(node.extension, PublicExtension) and node.extension.aggregator is not None
    return node.extension.aggregator


def count_unused_tokens(node: Node) -> int:
    return sum(get_guest(node).account.report().unused.values())


def get_obstacle(node: Node) -> Obstacle | None:
    """Return why a guest is paused, or None if it is not."""
    state = get_guest(node).state
    return state.obstacle if isinstance(state, Waiting) else None


def make_policy(node: Node) -> GuestRounds | None:
    """Return the policy that the built-in trainer would pass to its `Worker`."""
    return GuestRounds(node.extension.guest) if isinstance(node.extension, PublicExtension) else None


class SimulatedGuest:
    """Hands updates of a `QuadraticModel` to a node's `Guest`, as a guest's training does.

    Attributes:
        signal: See `QuadraticModel.make_changes`.
        steps_per_round: How often it can hand over a fragment.
        on_submit: Is called with each fragment that this guest hands to its node.
    """

    def __init__(self, node: Node, model: QuadraticModel, *, signal: float = SIGNAL) -> None:
        self.node = node
        self._model = model
        self.signal = signal
        self.steps_per_round = 32
        self.num_fragments_sent = 0
        self.on_submit: Callable[[Record], None] | None = None
        genesis = node.ledger.genesis
        self._fragments = split_model(genesis.tensors, genesis.num_fragments)

    @property
    def num_used(self) -> int:
        """The number of this guest's updates in the aggregates that its node has."""
        return self.node.ledger.records.count_credit(self.node.id).num_updates

    async def submit(self, fragment: int = 0, **fields: Any) -> Record:
        """Hand over a fragment, and return it without waiting for its delivery. `fields` replace those of its body."""
        node = self.node
        ledger = node.ledger
        guest = get_guest(node)
        assert all(record.body.fragment != fragment for record in guest.outbox.unsent)
        newest = guest.outbox.newest
        seq = 1
        if newest is not None:
            seq = newest.body.seq if guest.continues_update(fragment) else newest.body.seq + 1
        seed = int.from_bytes(blake3(node.id + (seq + (fragment << 32)).to_bytes(8)).digest(8))
        selection = select_groups(ledger.num_coordinates, guest.max_bytes, seq)
        theta = ledger.materialize(ledger.replica.accumulator)
        changes = self._model.make_changes(theta, seed, self.signal, self._fragments[fragment].span)
        delta = to_signs(changes, selection)
        num_tokens = fields.get("num_tokens", ledger.genesis.round_tokens or STEP_TOKENS)
        first_step = 0 if newest is None else newest.body.step
        update = Update(
            run_id=ledger.run_id,
            signer=node.id,
            rollback_id=ledger.manifest.body.rollback_id,
            weight=WEIGHT_ONE,
            delta_hash=blake3(delta).digest(),
            delta_bytes=len(delta),
            seq=seq,
            round=seq,
            time_s=int(node.clock.time_s()),
            clock=ledger.records.next_clock,
            num_tokens=num_tokens,
            step=first_step + num_tokens // STEP_TOKENS,
            name=node.name,
            fragment=fragment,
        )
        record = sign_record(replace(update, **fields), node.context.identity.private_key)
        await guest.deliver(record, delta)
        self.num_fragments_sent += 1
        if self.on_submit is not None:
            self.on_submit(record)
        return record

    async def train(self, num_rounds: float = math.inf) -> None:
        """Submit each fragment whenever it is due, for `num_rounds` or until canceled."""
        guest = get_guest(self.node)
        guest.set_training(True)
        guest.note_step()
        num_submitted = 0
        while num_submitted < num_rounds * guest.num_fragments:
            await self.submit(await self._wait_until_due())
            num_submitted += 1
        guest.set_training(False)

    async def _wait_until_due(self) -> int:
        """Return the next fragment, at most one step before it is due."""
        guest = get_guest(self.node)
        clock = self.node.clock
        while True:
            step_s = guest.round_s / self.steps_per_round
            if isinstance(guest.state, Training):
                due_s = min(guest.state.due_s)
                if due_s - clock.boottime_s() <= step_s:
                    return guest.state.due_s.index(due_s)
            await clock.sleep(step_s)
