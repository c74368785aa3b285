"""Real workers that train in turns, on the same data or on contradicting data."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

import spikemesh
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.crdt import Update
from testbed import hang
from tests.diloco.attached.support import Loop

pytestmark = pytest.mark.long

SIZE = 256
ROUND_STEPS = 3
NUM_SHARED_ROUNDS = 6


class Puller(Loop):
    """Pulls the first half of its weights toward a random target. The second half gets no gradient."""

    def __init__(self, target_seed: int) -> None:
        model = nn.ParameterList([torch.zeros(SIZE), torch.zeros(SIZE)])
        super().__init__(model, torch.optim.SGD(model.parameters(), lr=0.02))
        self.target = torch.randn(SIZE, generator=torch.Generator().manual_seed(target_seed))

    def compute_loss(self) -> Tensor:
        return (next(self.model.parameters()) - self.target).square().sum() / 2


def read_updates(swarm: spikemesh.Swarm) -> list[Update]:
    return [record.body for record in read_records(swarm.run.path).iter_visible()]


def train_in_turns(loops: list[Puller], swarms: list[spikemesh.Swarm], num_rounds: int) -> None:
    """Let each loop train a round once both nodes have all earlier ones."""
    nodes = [swarm._node._service.session.node for swarm in swarms if swarm._node is not None]
    for loop in loops * num_rounds:
        expected = nodes[0].ledger.records.num_visible + 1
        loop.train(ROUND_STEPS)
        hang.wait_until(lambda: all(node.ledger.records.num_visible >= expected for node in nodes), lambda: "no update")  # noqa: B023


@pytest.mark.parametrize("is_different", [False, True])
def test_workers_disagree_only_if_their_data_differs(tmp_path: Path, *, is_different: bool) -> None:
    stayer = Puller(0)
    leaver = Puller(1 if is_different else 0)
    with stayer.attach(tmp_path / "stayer") as swarm:
        with leaver.attach(swarm.invite(), folder=tmp_path / "leaver") as other:
            train_in_turns([stayer, leaver], [swarm, other], NUM_SHARED_ROUNDS)
        shared_loss = stayer.compute_loss()
        stayer.train(100 * ROUND_STEPS)

    assert any(update.disagrees for update in read_updates(swarm)) == is_different
    assert stayer.compute_loss() < shared_loss / 10, "the correction must not keep a lone worker from learning"


def test_retracted_poison_does_not_return_through_the_drift(tmp_path: Path) -> None:
    honest = Puller(0)
    poisoner = Puller(1)
    with (
        honest.attach(tmp_path / "honest") as swarm,
        poisoner.attach(swarm.invite(), folder=tmp_path / "poisoner") as other,
    ):
        train_in_turns([honest, poisoner], [swarm, other], 2)
        list(poisoner.model.parameters())[1].detach().add_(0.5)
        train_in_turns([honest, poisoner], [swarm, other], 3)
        assert honest.weights[SIZE:].any() and any(update.disagrees for update in read_updates(swarm))
        poisoner_id = other._node._service.session.node.id  # type: ignore[union-attr]
        other.close()
        records = read_records(swarm.run.path)
        swarm.run.retract([record.id.hex() for record in records.iter_visible() if record.body.worker == poisoner_id])
        honest.train(5 * ROUND_STEPS)
    assert honest.weights[SIZE:].abs().max() < 1e-3
