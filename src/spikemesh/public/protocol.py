"""The messages between a guest and an aggregator. The guest sends a `Submission`, and gets a `Receipt` in reply.

They are MessagePack maps, which travel as the data of an `ExtensionRequest` and of its reply. The update's delta is not
part of them, because the aggregator downloads it when its link has room. See docs/design/wire-format.md.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from spikemesh.errors import InvalidData
from spikemesh.swarm.codec import ExtensionReply, ExtensionRequest, PeerInfo
from spikemesh.swarm.codec.canonical import HASH_BYTES, encode, parse
from spikemesh.swarm.codec.messages import Counter, EncodedRecord, Size, check_peer
from spikemesh.swarm.codec.records import MAX_LABEL_CHARS
from spikemesh.swarm.codec.signatures import SIGNATURE_BYTES
from spikemesh.swarm.crdt import Proof
from spikemesh.swarm.crdt.records import MAX_COUNTER, MAX_FRAGMENTS
from spikemesh.swarm.sync.rpc import REQUEST_TIMEOUT_S, call_peer
from spikemesh.swarm.transport import PeerAddress, Transport

MAX_OTHER_AGGREGATORS = 4
MAX_OUTCOMES = 16

FragmentIndex = Annotated[int, Meta(ge=0, lt=MAX_FRAGMENTS)]
Seconds = Annotated[float, Meta(ge=0, le=MAX_COUNTER)]


class Rejection(StrEnum):
    """Why a guest's work was not used. The guest puts this into words, so it shows no other node's text.

    A new member may belong in the three sets below. It needs words in `reasons.py`, and a new minor version, because an
    older node cannot decode a message that has it.
    """

    BANNED = "banned"
    ROLLED_BACK = "rolled back"
    """The run was rolled back after the update's round began."""
    FINISHED = "finished"
    """The run's budget is spent."""
    INVALID = "invalid"
    """The update is malformed, or its signer is a member."""
    COPY = "copy"
    """The update repeats an earlier one."""
    LOW_REPUTATION = "low reputation"
    """The key's recent updates do not lower the loss on the aggregator's private data."""
    SCALED_DOWN = "scaled down"
    """An aggregate holds and credits the update, but with less than `NEGLIGIBLE_WEIGHT`."""
    HARMFUL = "harmful"
    """The aggregate raised the loss with this update, and not without it. The key loses its standing."""
    WITHHELD = "withheld"
    """The aggregator could not screen the cohort or publish the result, or even its shortest step was harmful."""
    LOST = "lost"
    """An aggregator has taken the update, but no aggregate credits it. The rest are never in a receipt."""
    REMOVED = "removed"
    """The aggregates with the credit no longer count, after a rollback, a retraction or a partition."""
    OVER_LIMIT = "over the limit"
    """The update has more tokens than one may have, usually because the admin has just lowered the budget."""
    DISCARDED = "discarded"
    """The guest has gone back to the merged weights before it sent the work, or could not send it."""
    NOT_SAVED = "not saved"
    """The guest's training has ended without saving the work that it had not sent."""


BLAMELESS = frozenset({Rejection.ROLLED_BACK, Rejection.FINISHED})
"""The rejections against which neither another aggregator nor a pause would help."""

UNWANTED = frozenset({Rejection.BANNED, Rejection.ROLLED_BACK, Rejection.FINISHED})
"""The rejections of work that the run does not want. They do not lower the share of work that is used."""

FAULTS = frozenset({Rejection.BANNED, Rejection.INVALID, Rejection.COPY, Rejection.LOW_REPUTATION, Rejection.HARMFUL})
"""The rejections that say something about the guest. `status` lists such guests, and they risk their slots."""


class TokenReport(msgspec.Struct, frozen=True, array_like=True):
    """The tokens that a guest has trained, and those that were not used. The others are credited or on their way."""

    num_trained: Counter = 0
    unused: dict[Rejection, Counter] = {}


class Submission(msgspec.Struct, frozen=True, kw_only=True):
    """Offers a fragment of the sender's update to an aggregator. The guest repeats it until the delta is downloaded.

    Without a `record`, the guest only *checks in*: it asks for a slot in a cohort, and for the outcomes of its updates.
    `start_time_s` is the Unix time at which the guest's node has started. It tells two copies of one folder apart.
    `aggregate_seq` is the number of the receiver's newest aggregate that the guest has. It tells a restored aggregator
    that it lacks some of its own. `was_downloaded` says that the receiver has begun to download this fragment before.
    It tells a restarted aggregator that it may have used the fragment. `tokens` are only shown to the organizer.
    `name` is for the list of those who wait for approval, and a `voucher` spares the guest that wait.
    """

    record: EncodedRecord | None = None
    start_time_s: Seconds = 0.0
    aggregate_seq: Counter = 0
    was_downloaded: bool = False
    tokens: TokenReport | None = None
    name: Annotated[str, Meta(max_length=MAX_LABEL_CHARS)] = ""
    voucher: Proof | None = None


class Outcome(msgspec.Struct, frozen=True, array_like=True):
    """What has become of a fragment of the guest's update `seq`. Without a `rejection`, it was used."""

    seq: Counter
    rejection: Rejection | None
    fragment: FragmentIndex = 0


SubmissionState = Literal["ready", "downloading", "queued", "judged", "later", "full", "unapproved"]


class Receipt(msgspec.Struct, frozen=True, kw_only=True):
    """The reply to `Submission`.

    Attributes:
        state: "ready" if a guest that checks in has a slot. "downloading" while the guest must keep the delta, and
            "queued" once the aggregator has it. "judged" if `outcomes` says whether the offered update was used or
            rejected. "later" if the guest must offer it again after this cohort, and "full" if there is no slot for
            this guest, which may then try another aggregator. "unapproved" if the admin must approve it first.
        due_s: For each fragment, when the guest should next hand it over, in seconds from now.
        max_bytes: How large all fragments of an update may be together, if they are to arrive in time.
        round_s: The length of this aggregator's rounds, which it stretches if it is slow.
        outcomes: What has become of this guest's recent fragments, oldest first.
        follows_older_process: Whether this key's previous submission had an earlier `start_time_s`.
        num_aggregates: The number of aggregates that the sender has published. It shows how many the guest lacks.
        awaited_seq: The highest sequence number that the aggregate with the offered fragment can have.
        other_aggregators: Where else to ask if this aggregator is full. A newcomer's ticket may be older than they are.
    """

    state: SubmissionState
    due_s: Annotated[tuple[Seconds, ...], Meta(min_length=1, max_length=MAX_FRAGMENTS)]
    max_bytes: Size
    round_s: Seconds = 0.0
    outcomes: Annotated[tuple[Outcome, ...], Meta(max_length=MAX_OUTCOMES)] = ()
    follows_older_process: bool = False
    num_aggregates: Counter = 0
    awaited_seq: Counter = 0
    other_aggregators: Annotated[tuple[PeerInfo, ...], Meta(max_length=MAX_OTHER_AGGREGATORS)] = ()

    @property
    def is_refusal(self) -> bool:
        """Whether the guest has no slot at this aggregator."""
        return self.state in ("full", "unapproved")


_SUBMISSION_DECODER = msgspec.msgpack.Decoder(Submission)
_RECEIPT_DECODER = msgspec.msgpack.Decoder(Receipt)


def decode_submission(data: bytes) -> Submission:
    """Decode a guest's request, or raise `InvalidData`. Its record is still encoded, and has not been verified."""
    submission = parse(_SUBMISSION_DECODER, data, "submission")
    voucher = submission.voucher
    if voucher is not None and (len(voucher.invite), len(voucher.signature)) != (HASH_BYTES, SIGNATURE_BYTES):
        raise InvalidData("the key or the signature of a voucher has the wrong size")
    return submission


def decode_receipt(data: bytes) -> Receipt:
    """Decode and validate an aggregator's reply, or raise `InvalidData`."""
    receipt = parse(_RECEIPT_DECODER, data, "receipt")
    for peer in receipt.other_aggregators:
        check_peer(peer)
    return receipt


async def send_submission(
    transport: Transport, aggregator: PeerAddress, submission: Submission, timeout_s: float = REQUEST_TIMEOUT_S
) -> Receipt:
    """Send a submission, and return its receipt.

    Raises:
        PeerRefused: The peer is no aggregator, or cannot screen updates now.
        PeerUnreachable: No reply arrived within `timeout_s`.
        InvalidData: The reply is malformed.
    """
    request = ExtensionRequest(data=encode(submission))
    reply = await call_peer(transport, aggregator, request, ExtensionReply, timeout_s)
    return decode_receipt(reply.data)
