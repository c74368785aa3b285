"""Tests of the copy head against a naive implementation of its equations."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor

from spikemesh.lm.layers import copy_head
from spikemesh.lm.layers.copy_head import COPY_GAIN_SCALE, NUM_BYTES, CopyHead

MAX_MATCH = 3
BATCH = 3


def make_head() -> CopyHead:
    head = CopyHead(MAX_MATCH).double()
    with torch.no_grad():
        head.match_logit.copy_(torch.tensor([-1.0, 0.2, 1.1]))
        head.decay_logit.fill_(2.5)
        head.prior.fill_(-0.5)
        head.gain.fill_(0.4)
    return head


def make_tokens(length: int) -> Tensor:
    return torch.randint(60, 63, (length, BATCH), generator=torch.Generator().manual_seed(length))


def naive_copy_head(head: CopyHead, tokens: Tensor, num_steps: int) -> Tensor:
    """Evaluate the equations in the docstring of `layers.copy_head`, one position at a time."""
    decay = torch.sigmoid(head.decay_logit)
    rows = []
    for end in range(len(tokens) - num_steps, len(tokens)):
        for text in tokens.T.tolist():
            parts = [torch.zeros(()).double()] * NUM_BYTES
            for distance in range(1, min(end, copy_head.COPY_WINDOW) + 1):
                match_length = 0
                while (
                    match_length < min(MAX_MATCH, end - distance + 1)
                    and text[end - match_length] == text[end - distance - match_length]
                ):
                    match_length += 1
                if match_length:
                    weight = torch.exp(head.match_logit[match_length - 1]) * decay[0] ** distance
                    parts[text[end - distance + 1]] = parts[text[end - distance + 1]] + weight
            sums = torch.stack(parts)
            rows.append(COPY_GAIN_SCALE * head.gain * sums / (torch.exp(head.prior) + sums.sum()))
    return torch.stack(rows).view(num_steps, len(tokens[0]), NUM_BYTES)


@pytest.mark.parametrize(("chunk_tokens", "window"), [(7, 4096), (256, 4096), (256, 6)])
def test_output_and_gradients_match_naive_loop(monkeypatch: pytest.MonkeyPatch, chunk_tokens: int, window: int) -> None:
    monkeypatch.setattr(copy_head, "CHUNK_TOKENS", chunk_tokens)
    monkeypatch.setattr(copy_head, "COPY_WINDOW", window)
    results = []
    for run in (lambda head, *args: head(*args), naive_copy_head):
        head = make_head()
        logits = run(head, make_tokens(20), 15)
        (logits * torch.linspace(-1, 1, NUM_BYTES).double()).sum().backward()
        results.append([logits.detach(), *(parameter.grad for parameter in head.parameters())])
    for actual, expected in zip(*results, strict=True):
        assert actual is not None and bool((actual != 0).any())
        torch.testing.assert_close(actual, expected)


def test_left_padding_has_no_effect() -> None:
    head = make_head()
    tokens = make_tokens(20)
    padded = torch.cat([torch.full((50, BATCH), -1), tokens])
    torch.testing.assert_close(head(padded, 20), head(tokens, 20))


def test_longer_match_gets_higher_logit() -> None:
    """A two-byte match outweighs a one-byte match, and a byte that is new has no match."""
    logits = make_head()(torch.tensor([[*b"abcxbd.ab"]]).T, 9)
    assert {chr(byte) for byte in logits[-1, 0].nonzero().flatten()} == {"c", "d"}
    assert logits[-1, 0].argmax() == ord("c")
    assert int(torch.count_nonzero(logits[:4])) == 0


def test_logits_sum_to_less_than_gain() -> None:
    logits = make_head()(torch.full((200, 1), 97), 200).detach()
    assert math.isclose(float(logits.sum(2).max()), COPY_GAIN_SCALE * 0.4, rel_tol=0.1)
    assert float(logits.sum(2).max()) < COPY_GAIN_SCALE * 0.4
