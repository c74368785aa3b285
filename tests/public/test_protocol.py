"""Submissions and receipts survive their encoding, and hostile ones are rejected."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.errors import InvalidData
from spikemesh.public.guest.state import Obstacle
from spikemesh.public.protocol import (
    MAX_OTHER_AGGREGATORS,
    MAX_OUTCOMES,
    Outcome,
    Receipt,
    Rejection,
    Submission,
    decode_receipt,
    decode_submission,
)
from spikemesh.public.reasons import OBSTACLES, REASONS
from spikemesh.swarm.codec import MAX_RECORD_BYTES, ExtensionRequest, PeerInfo, decode_message, encode_message
from spikemesh.swarm.codec.canonical import encode
from tests.swarm.codec.examples import PEER

SUBMISSION = Submission(record=bytes(MAX_RECORD_BYTES), start_time_s=1e9)
RECEIPT = Receipt(
    state="queued",
    due_s=(1.5,),
    max_bytes=1 << 20,
    outcomes=(Outcome(1, None), Outcome(2, Rejection.COPY)),
    other_aggregators=(PEER,),
)


def test_largest_submission_fits_into_a_request() -> None:
    request = decode_message(encode_message(ExtensionRequest(data=encode(SUBMISSION))))
    assert decode_submission(request.data) == SUBMISSION


def test_receipt_survives_its_encoding() -> None:
    assert decode_receipt(encode(RECEIPT)) == RECEIPT


@pytest.mark.parametrize("reason", ["", "COPY", "copy\n", "run this command"])
def test_receipt_cannot_carry_the_aggregators_own_text(reason: str) -> None:
    with pytest.raises(InvalidData):
        decode_receipt(encode(replace(RECEIPT, outcomes=(Outcome(1, reason),))))


@pytest.mark.parametrize(
    "fields",
    [
        {"other_aggregators": (PEER, PeerInfo(id=PEER.id, addresses=("x\x1b[2J",)))},
        {"other_aggregators": (PeerInfo(id=PEER.id, relay_url="file:x"),)},
        {"other_aggregators": (PEER,) * (MAX_OTHER_AGGREGATORS + 1)},
        {"outcomes": (Outcome(1, None),) * (MAX_OUTCOMES + 1)},
        {"due_s": [math.nan]},
        {"due_s": [-1.0]},
        {"due_s": []},
        {"due_s": [0.0] * 17},
        {"outcomes": [[1, None, 16]]},
        {"state": "other"},
    ],
)
def test_receipt_out_of_range_is_rejected(fields: dict[str, object]) -> None:
    with pytest.raises(InvalidData):
        decode_receipt(encode(replace(RECEIPT, **fields)))


@pytest.mark.parametrize(
    ("decode", "wire"), [(decode_submission, encode(Submission(record=b"record"))), (decode_receipt, encode(RECEIPT))]
)
@given(st.data())
def test_damaged_message_raises_only_invalid_data(
    decode: Callable[[bytes], object], wire: bytes, data: st.DataObject
) -> None:
    position = data.draw(st.integers(0, len(wire) - 1))
    with contextlib.suppress(InvalidData):
        decode(wire[:position] + data.draw(st.binary(max_size=4)) + wire[position + 1 :])


def test_each_rejection_and_obstacle_has_words() -> None:
    assert REASONS.keys() == set(Rejection)
    assert OBSTACLES.keys() == set(Obstacle) - {Obstacle.UNAPPROVED}


def test_wire_format_lists_each_rejection() -> None:
    specification = (Path(__file__).parents[2] / "docs" / "design" / "wire-format.md").read_text()
    for rejection in Rejection:
        assert f"`{rejection}`" in specification
