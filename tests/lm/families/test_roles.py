"""A parameter's role follows from its layer and its use. Every matrix here has the same, misleading shape."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from spikemesh import Family
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.train.modules import seeded
from spikemesh.snn import BlockSparseLinear

SIDE = 257


def make_weights(*shape: int) -> nn.Parameter:
    return nn.Parameter(torch.empty(*shape).normal_())


class Everything(nn.Module):
    """Each attribute's name starts with the role that its matrices must get."""

    def __init__(self, *, is_tied: bool, needs_weights: bool) -> None:
        super().__init__()
        self.embedding_tokens = nn.Embedding(SIDE, SIDE)
        self.head_linear = nn.Linear(SIDE, SIDE)  # It is not the last layer to be defined.
        if is_tied:
            self.head_linear.weight = self.embedding_tokens.weight
        self.embedding_positions = nn.Embedding(SIDE, SIDE)
        self.embedding_bare = make_weights(SIDE, SIDE)
        self.embedding_one_hot = nn.Linear(SIDE, SIDE)
        self.other_added = make_weights(SIDE, SIDE)
        self.other_decays = make_weights(SIDE, SIDE)
        self.other_filter = nn.Conv1d(SIDE, SIDE, 2)
        self.other_expert_biases = make_weights(2, SIDE)
        self.hidden_linear = nn.Linear(SIDE, SIDE)
        self.hidden_idle_expert = nn.Linear(SIDE, SIDE)
        self.hidden_recurrent = nn.GRU(SIDE, SIDE, batch_first=True)
        self.hidden_sparse = BlockSparseLinear(SIDE, SIDE, num_groups=1)
        self.hidden_masked = make_weights(SIDE, SIDE)
        self.hidden_stack = make_weights(2, SIDE, SIDE)
        self.hidden_chosen_stack = make_weights(2, SIDE, SIDE)
        self.hidden_indexed_stack = make_weights(2, SIDE, SIDE)
        self.needs_weights = needs_weights

    def forward(self, tokens: Tensor) -> Tensor:
        if self.needs_weights:
            torch.linalg.inv(self.hidden_masked)
        length = tokens.shape[1]
        x = self.embedding_tokens(tokens) + self.embedding_positions(torch.arange(length))
        x = x + self.embedding_bare[tokens] + self.other_added[:length]
        x = x + self.embedding_one_hot(F.one_hot(tokens, SIDE).float())
        x = x + self.other_filter(F.pad(x.mT, (1, 0))).mT
        x = x + (x[..., None] * self.other_decays.exp()).sum(-1)
        x = x + self.hidden_recurrent(x)[0]
        x = x + x @ (self.hidden_masked * torch.ones(SIDE, SIDE).tril())
        x = x + torch.einsum("bld,edf->blf", x, self.hidden_stack)
        x = x + F.linear(x, self.hidden_chosen_stack[1], self.other_expert_biases[1])
        x = x + (self.hidden_indexed_stack[tokens % 2] @ x[..., None])[..., 0]
        x = x + self.hidden_sparse(x) + self.hidden_linear(x)
        return 30 * torch.tanh(self.head_linear(x) / 30)


@pytest.mark.parametrize(("is_tied", "needs_weights"), [(False, False), (True, False), (False, True)])
def test_roles_decide_the_optimizer_groups(is_tied: bool, needs_weights: bool) -> None:
    class Mine(Family):
        def build(self) -> nn.Module:
            return Everything(is_tied=is_tied, needs_weights=needs_weights)

    family = Mine(Mine.Config())
    expected = {
        tensor.name: tensor.name.split("_")[0] if len(tensor.shape) > 1 else "other" for tensor in family.tensors
    }
    with seeded(0), torch.no_grad():
        random_state = torch.get_rng_state()
        assert family.roles == expected
        assert torch.get_rng_state().equal(random_state)

    train = TrainConfig(weight_decay=0.1, embedding_lr_mult=3.0)
    for tensor in family.tensors:
        role = expected[tensor.name]
        group = family.get_param_group(tensor, train)
        assert group.allows_muon == (group.weight_decay > 0) == (role == "hidden")
        assert group.lr_multiplier == (3 if role in ("embedding", "head") else 1)


def test_roles_need_no_memory_for_tables() -> None:
    class Huge(Family):
        def build(self) -> nn.Module:
            return nn.Sequential(nn.Embedding(1 << 45, 8), nn.Linear(8, self.vocab_size, bias=False))

    assert Huge(Huge.Config()).roles == {"0.weight": "embedding", "1.weight": "head"}
