"""Tests of the copy head, in torch and in its compiled kernel, against a naive implementation of its equations."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.models.spiking.layers import compiled, copy_head
from spikemesh.models.spiking.layers.copy_head import CopyHead

MAX_MATCH = 3
BATCH = 3
VOCAB_SIZE = 260


@pytest.fixture(params=["torch", "compiled"], autouse=True)
def implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "torch":
        monkeypatch.setattr(compiled, "KERNEL_DEVICES", ())


def make_head() -> CopyHead:
    head = CopyHead(MAX_MATCH)
    with torch.no_grad():
        head.match_logit.copy_(torch.tensor([-1.5, -1.0, 0.2, 1.1]))
        head.decay_logit.fill_(2.5)
    return head


def make_tokens(length: int, seed: int = 0) -> Tensor:
    """Return three different tokens, all of which are merges."""
    return torch.randint(257, VOCAB_SIZE, (length, BATCH), generator=torch.Generator().manual_seed(seed))


def make_logits(length: int) -> Tensor:
    return torch.randn(length, BATCH, VOCAB_SIZE, generator=torch.Generator().manual_seed(length))


def naive_copy_head(head: CopyHead, logits: Tensor, tokens: Tensor) -> Tensor:
    """Evaluate the equations in the docstring of `layers.copy_head`, one vote at a time."""
    decay = torch.sigmoid(head.decay_logit[0])
    votes = torch.zeros_like(logits)
    for row, text in enumerate(tokens.T.tolist()):
        for step in range(len(logits)):
            document = text[: len(text) - len(logits) + step + 1]
            while END_OF_TEXT in document:
                document = document[document.index(END_OF_TEXT) + 1 :]
            for age in range(min(len(document), copy_head.COPY_WINDOW)):
                voter = len(document) - 1 - age
                length = 0
                while length < min(MAX_MATCH, voter) and document[voter - 1 - length] == document[-1 - length]:
                    length += 1
                votes[step, row, document[voter]] += torch.exp(head.match_logit[length]) * decay**age
    return logits + head.gain * torch.log(1 + votes * torch.exp(-head.damping * logits))


def backpropagate(run: Callable[..., Tensor], head: CopyHead, logits: Tensor, tokens: Tensor) -> list[Tensor]:
    """Return the output, and the gradients of the logits and of each parameter."""
    logits = logits.clone().requires_grad_()
    output = run(head, logits, tokens)
    grad_output = torch.randn(output.shape, generator=torch.Generator().manual_seed(1))
    return [output.detach(), *torch.autograd.grad(output, [logits, *head.parameters()], grad_output)]


@pytest.mark.parametrize(("chunk_tokens", "window"), [(7, 1024), (256, 6)])
def test_output_and_gradients_match_naive_loop(monkeypatch: pytest.MonkeyPatch, chunk_tokens: int, window: int) -> None:
    monkeypatch.setattr(copy_head, "COPY_CHUNK_TOKENS", chunk_tokens)
    monkeypatch.setattr(copy_head, "COPY_WINDOW", window)
    tokens = make_tokens(20)
    tokens[2, 0] = END_OF_TEXT
    tokens[[9, 10, 14], 1] = END_OF_TEXT
    actual = backpropagate(CopyHead.forward, make_head(), make_logits(15), tokens)
    expected = backpropagate(naive_copy_head, make_head(), make_logits(15), tokens)
    assert all(values.all() for values in expected)
    torch.testing.assert_close(actual, expected, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("parameter", ["match_logit", "decay_logit", "gain", "damping"])
@pytest.mark.parametrize("value", [-1e4, 0.0, 1e4])
def test_extreme_logits_and_parameters_give_finite_results(parameter: str, value: float) -> None:
    head = make_head()
    torch.nn.init.constant_(head.get_parameter(parameter), value)
    logits = make_logits(12) * torch.logspace(-2, 9, 12).view(-1, 1, 1)
    results = backpropagate(CopyHead.forward, head, logits, make_tokens(1100))
    assert all(values.isfinite().all() for values in results)
