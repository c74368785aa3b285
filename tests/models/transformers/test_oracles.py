"""transformers' own `loss` is the oracle for the loss terms, and autograd's graph is that for the tensors' roles."""

from __future__ import annotations

import json
from typing import Any

import pytest
import torch
import transformers

from spikemesh.lm.train.checkpointing import with_checkpointing
from spikemesh.lm.train.losses import compute_losses
from spikemesh.lm.train.modules import seeded
from spikemesh.lm.train.roles import trace_uses
from spikemesh.models.transformers.architecture import build_module, find_roles, make_forward

pytestmark = pytest.mark.long

SIZES = {
    "vocab_size": 64,
    "intermediate_size": 64,  # A hidden matrix then has the shape of the embedding.
    "max_position_embeddings": 64,
    "hidden_size": 32,
    "moe_intermediate_size": 16,
    "shared_expert_intermediate_size": 16,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "num_local_experts": 4,
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "router_aux_loss_coef": 0.7,
    "aux_loss_coef": 0.7,
}
MIXTURES = ["mixtral", "qwen2_moe", "qwen3_moe", "olmoe", "granitemoe", "jetmoe", "phimoe", "gpt_oss"]
OTHERS = ["llama", "gpt2", "gpt_neox", "opt", "falcon", "bloom", "gemma2", "mamba", "rwkv"]


def build(kind: str, **options: Any) -> Any:
    default = transformers.AutoConfig.for_model(kind)
    sizes = {name: size for name, size in SIZES.items() if name in {*default.to_dict(), *default.attribute_map}}
    with seeded(0):
        return build_module(json.dumps({"model_type": kind, **sizes, **options}))


def take_gradient(module: Any, loss: torch.Tensor) -> dict[str, torch.Tensor]:
    module.zero_grad()
    loss.backward()
    return {name: values.grad for name, values in module.named_parameters() if values.grad is not None}


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("kind", MIXTURES)
def test_loss_and_gradient_are_those_of_the_library(kind: str, checkpointing: bool) -> None:
    module = build(kind).train()
    tokens = torch.randint(3, 64, (3, 10), generator=torch.Generator().manual_seed(0))
    inputs = tokens[:, :-1]
    targets = tokens[:, 1:].contiguous()
    with seeded(0):
        expected = module(inputs, labels=inputs, shift_labels=targets, output_router_logits=True, use_cache=False).loss
    expected_gradient = take_gradient(module, expected)

    forward = with_checkpointing(make_forward(module), module) if checkpointing else make_forward(module)
    with seeded(0):
        nats, _, terms = compute_losses(forward, tokens)
    assert terms["balance"] > 0.5
    torch.testing.assert_close(nats.mean() + terms["balance"], expected)
    torch.testing.assert_close(take_gradient(module, nats.mean() + terms["balance"]), expected_gradient)


@pytest.mark.parametrize(
    ("kind", "options"),
    [("llama", {}), ("mixtral", {"router_aux_loss_coef": 0.0}), ("qwen3_moe", {"mlp_only_layers": [0, 1]})],
)
def test_model_without_routers_or_without_a_weight_has_no_term(kind: str, options: dict[str, Any]) -> None:
    assert not make_forward(build(kind, **options))(torch.ones(1, 4, dtype=torch.int64), None).losses


@pytest.mark.parametrize("is_tied", [False, True])
@pytest.mark.parametrize("kind", MIXTURES + OTHERS)
def test_roles_are_the_uses_that_autograd_records(kind: str, is_tied: bool) -> None:
    module = build(kind, tie_word_embeddings=is_tied)
    roles = find_roles(module)
    uses = trace_uses(module, make_forward(module))
    for name, values in module.named_parameters():
        is_vector = "bias" in name or 1 in values.shape  # The graph also shows lookups and products of those.
        assert roles[name] == ("other" if is_vector else uses.get(values, "other")), name
    assert ("head" in roles.values()) != is_tied
