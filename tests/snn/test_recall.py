"""Recall over all tokens at once is its equations, place by place."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor

from spikemesh.snn import copy_head
from spikemesh.snn.copy_head import GAIN_UNIT, NUM_BYTES, Recall

LONGEST, BATCH = 3, 3


def a_recall() -> Recall:
    made = Recall(LONGEST).double()
    with torch.no_grad():
        made.agreement.copy_(torch.tensor([-1.0, 0.2, 1.1]))
        made.decay_logit.fill_(2.5)
        made.prior.fill_(-0.5)
        made.gain.fill_(0.4)
    return made


def a_text(length: int) -> Tensor:
    return torch.randint(60, 63, (length, BATCH), generator=torch.Generator().manual_seed(length))


def one_by_one(made: Recall, tokens: Tensor, num_steps: int) -> Tensor:
    """The equations of the module's first lines, as they stand there."""
    decay, rows = torch.sigmoid(made.decay_logit), []
    for end in range(len(tokens) - num_steps, len(tokens)):
        for text in tokens.T.tolist():
            parts = [torch.zeros(()).double()] * NUM_BYTES
            for distance in range(1, min(end, copy_head.SPAN) + 1):
                agreed = 0
                while agreed < min(LONGEST, end - distance + 1) and text[end - agreed] == text[end - distance - agreed]:
                    agreed += 1
                if agreed:
                    weight = torch.exp(made.agreement[agreed - 1]) * decay[0] ** distance
                    parts[text[end - distance + 1]] = parts[text[end - distance + 1]] + weight
            sums = torch.stack(parts)
            rows.append(GAIN_UNIT * made.gain * sums / (torch.exp(made.prior) + sums.sum()))
    return torch.stack(rows).view(num_steps, len(tokens[0]), NUM_BYTES)


@pytest.mark.parametrize(("stretch", "span"), [(7, 4096), (256, 4096), (256, 6)])
def test_all_tokens_at_once_are_the_equations_and_their_gradients(
    monkeypatch: pytest.MonkeyPatch, stretch: int, span: int
) -> None:
    monkeypatch.setattr(copy_head, "STRETCH", stretch)
    monkeypatch.setattr(copy_head, "SPAN", span)
    results = []
    for run in (lambda made, *given: made(*given), one_by_one):
        made = a_recall()
        recalled = run(made, a_text(20), 15)
        (recalled * torch.linspace(-1, 1, NUM_BYTES).double()).sum().backward()
        results.append([recalled.detach(), *(parameter.grad for parameter in made.parameters())])
    for ours, theirs in zip(*results, strict=True):
        assert ours is not None and bool((ours != 0).any())
        torch.testing.assert_close(ours, theirs)


def test_before_a_text_is_nothing() -> None:
    made, tokens = a_recall(), a_text(20)
    padded = torch.cat([torch.full((50, BATCH), -1), tokens])
    torch.testing.assert_close(made(padded, 20), made(tokens, 20))


def test_what_followed_is_recalled() -> None:
    """Where two bytes agree more counts than where one does, and nothing is recalled behind a new byte."""
    recalled = a_recall()(torch.tensor([[*b"abcxbd.ab"]]).T, 9)
    assert {chr(byte) for byte in recalled[-1, 0].nonzero().flatten()} == {"c", "d"}
    assert recalled[-1, 0].argmax() == ord("c")
    assert int(torch.count_nonzero(recalled[:4])) == 0


def test_a_share_is_at_most_the_gain() -> None:
    recalled = a_recall()(torch.full((200, 1), 97), 200).detach()
    assert math.isclose(float(recalled.sum(2).max()), GAIN_UNIT * 0.4, rel_tol=0.1)
    assert float(recalled.sum(2).max()) < GAIN_UNIT * 0.4
