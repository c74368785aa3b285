"""The protocol by which two nodes find and exchange the records that only one of them has.

A *record* is a small signed message that adds or removes a weight update. Its *author* is the public key that signed
it. Each author numbers its records 1, 2, 3 and so on, and an author's records form its *log*.

A node keeps one `SyncState` per peer. It calls `generate_sync_message` to get the next message for that peer, and
`receive_sync_message` for each message from that peer. The exchange is over when neither side generates a message. This
module does no I/O, so the caller transports the messages.

Messages describe the sender's records in two ways:

- A *summary* covers one author. It lists the sequence numbers of the records that the sender has from that author, and
  a hash of those records.
- A *branch* covers many authors. Authors are arranged in a Merkle tree (Merkle 1987) by their keys in hexadecimal, so
  each subtree holds the authors whose keys start with the same digits (its *key prefix*). A branch lists the digests of
  the 16 children of one subtree.

There are two kinds of exchange (Demers et al. 1987). A *comparison* (anti-entropy) finds all differences. Its cost
grows with the number of differing records and with the logarithm of the number of authors. The first message holds the
*set digest*, a hash of all of the sender's records:

    Node A                                       Node B
    set digest, restart="compare"   ------->     (sees that its own set digest differs)
                                    <-------     the branch for the root of the tree
    branches of differing subtrees  ------->     (both sides descend until a differing subtree has few authors)
                                    <-------     summaries of the authors in that subtree
    records that B lacks, summaries ------->
                                    <-------     records that A lacks

An *announcement* (rumor spreading) tells a peer about records that the sender has just gained. It covers only the
authors of those records, so its cost does not depend on the total number of authors:

    summaries, restart="announce"   ------->     (sees that it lacks some records)
                                    <-------     B's summaries of the same authors
    records that B lacks            ------->

A node remembers the peer's summaries. Suppose that the node gains a record during the exchange, and already has the
peer's summary of that record's author. If that summary lacks the record, the node sends the record right away.

If two nodes' summaries of an author list the same sequence numbers but have different hashes, the author has signed two
different records with one number. A summary does not show which number is affected. Both nodes therefore send all
records of that author, so that each node ends up with both conflicting records.

Each record is sent at most once per exchange. Without this rule, a node would keep resending records that have already
arrived, because the peer lists a record in its summaries only after downloading the record's weight update.
If a message is lost, either side can start a new exchange with a fresh `SyncState`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Literal

import msgspec

from spikemesh.crdt.orset import RecordSet
from spikemesh.crdt.records import ContextEntry, Record
from spikemesh.crdt.replica import Replica

MAX_RECORDS_BYTES = 512 * 1024
"""Maximum total size of the records in one message. The remaining records follow in the next message."""

LEAF_AUTHORS = 32
"""A subtree with at most this many authors is sent as summaries instead of a branch."""

MAX_SUMMARIES = 4096
"""Maximum number of summaries per message, counting those that announce new records or answer the peer's summaries.

The rest follow in the next message. The summaries of a small subtree (see `LEAF_AUTHORS`) are not counted.
"""
MAX_BRANCHES = 256
"""Maximum number of differing subtrees that one message describes. A later comparison finds the rest."""

MAX_EXTRAS = 1 << 16
"""Maximum number of *extras* in the summaries of one message.

A summary writes the sequence numbers {1, 2, 3, 7, 9} as "1 to 3" plus the extras 7 and 9. Once the limit is reached,
each further summary lists only its first extra. Omitting extras is harmless: the peer merely sends some records that we
already have.
"""

MAX_STATE_ENTRIES = 1 << 14
"""Maximum total number of summaries, key prefixes and extras in one `SyncState`.

If a received message would take the state past this limit, the state forgets all earlier summaries and key prefixes,
and keeps only those in that message. The exchange then takes longer, but still terminates.
"""

HEX_DIGITS = "0123456789abcdef"
EMPTY_DIGEST = RecordSet().digest


class LogSummary(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A summary of a node's records from one author: their sequence numbers (`coverage`) and a hash of their ids."""

    coverage: ContextEntry
    digest: bytes


class Branch(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The digests of the 16 children of the subtree with key prefix `prefix`, one for each next hexadecimal digit."""

    prefix: str
    digests: tuple[bytes, ...]


class SyncMessage(msgspec.Struct, frozen=True, kw_only=True, tag="sync", forbid_unknown_fields=True):
    """One message of the sync protocol.

    Attributes:
        set_digest: Digest of all records that the sender has.
        accumulator_digest: Digest of the sender's accumulator (its sum of all weight updates). None if the sender does
            not store the whole accumulator.
        restart: If set, the sender has started a new exchange, and the receiver must reset its `SyncState`. "compare"
            starts a comparison, and "announce" starts an announcement.
        summaries: The sender's summaries of some authors.
        complete_prefixes: Key prefixes for which `summaries` is exhaustive. If an author's key starts with one of them
            and the author has no summary, the sender has no records from that author.
        branches: Branches of the sender's Merkle tree.
        records: Encoded records that the receiver may lack.
    """

    set_digest: bytes
    accumulator_digest: bytes | None = None
    restart: Literal["compare", "announce"] | None = None
    summaries: tuple[LogSummary, ...] = ()
    complete_prefixes: tuple[str, ...] = ()
    branches: tuple[Branch, ...] = ()
    records: tuple[bytes, ...] = ()


@dataclass(frozen=True)
class SyncState:
    """The state of the exchange with one peer. Resetting it is always safe and only lengthens the exchange."""

    their_digest: bytes | None = None
    """The `set_digest` of the peer's latest message."""
    their_summaries: Mapping[bytes, LogSummary] = field(default_factory=dict)
    their_complete_prefixes: frozenset[str] = frozenset()
    their_branches: tuple[Branch, ...] = ()
    """Branches from the peer's latest message that we have not compared with our own tree yet."""
    sent_set_digest: bytes | None = None
    """The `set_digest` of our latest message."""
    sent_log_digests: Mapping[bytes, bytes | None] = field(default_factory=dict)
    """The digest in the last summary that we sent for each author, or None if we had no records from that author."""
    digest_at_root_sent: bytes | None = None
    """Our set digest when we last described the root of our tree. We describe the root again only if this changes."""
    is_responder: bool = False
    """Whether the peer started this exchange. If so, our messages leave `SyncMessage.restart` unset."""
    announce_only: bool = False
    """Whether this exchange is an announcement, which skips the Merkle tree comparison."""
    sent_record_ids: frozenset[bytes] = frozenset()


def generate_sync_message(
    replica: Replica, state: SyncState, updated_authors: Collection[bytes] = ()
) -> tuple[SyncState, SyncMessage | None]:
    """Generate the next message for a peer.

    Args:
        replica: This node's records and accumulator.
        state: The state of the exchange with this peer.
        updated_authors: Authors from whom this node has just gained records. If any are given, a new exchange
            announces their records instead of starting a full comparison.

    Returns:
        The new state, and the message to send or None if there is nothing to send.
    """
    records, digest = replica.records, replica.records.digest
    outgoing = tuple(_limit_total_bytes(_find_missing_records(records, state)))
    is_restart = not state.is_responder and (state.sent_set_digest is None or state.their_digest is None)
    builder = _MessageBuilder(records)
    if state.their_digest != digest:
        if not is_restart:
            for prefix in islice(_find_differing_prefixes(records, state.their_branches), MAX_BRANCHES):
                builder.add_subtree(prefix)
        for author in islice(_find_authors_to_summarize(records, state, updated_authors, is_restart), MAX_SUMMARIES):
            builder.add_summary(author)
        if not (is_restart or state.announce_only or builder or outgoing or state.digest_at_root_sent == digest):
            builder.add_subtree("")
            state = replace(state, digest_at_root_sent=digest)
    if not outgoing and not builder and state.sent_set_digest == digest:
        return state, None
    message = SyncMessage(
        set_digest=digest,
        accumulator_digest=replica.accumulator.digest,
        restart=None if not is_restart else "announce" if updated_authors else "compare",
        summaries=tuple(builder.summaries[author] for author in sorted(builder.summaries)),
        complete_prefixes=tuple(builder.complete_prefixes),
        branches=tuple(builder.branches),
        records=tuple(record.wire for record in outgoing),
    )
    state = replace(
        state,
        their_branches=(),
        announce_only=state.announce_only or (is_restart and bool(updated_authors)),
        sent_set_digest=digest,
        sent_log_digests={**state.sent_log_digests, **builder.log_digests},
        sent_record_ids=state.sent_record_ids | {record.id for record in outgoing},
    )
    return state, message


def receive_sync_message(state: SyncState, message: SyncMessage) -> SyncState:
    """Return the state of the exchange after receiving `message`.

    The caller is responsible for verifying `message.records` and inserting them into its replica.
    """
    if message.restart is not None:
        state = SyncState(is_responder=True, announce_only=message.restart == "announce")
    prefixes, summaries = state.their_complete_prefixes.union(message.complete_prefixes), dict(state.their_summaries)
    if message.set_digest == EMPTY_DIGEST:
        prefixes, summaries = frozenset(("",)), {}
    elif message.complete_prefixes:
        summaries = _drop_matching_summaries(summaries, message.complete_prefixes)
    new_summaries = {summary.coverage.author: summary for summary in message.summaries}
    summaries.update(new_summaries)
    num_summary_entries = sum(1 + len(summary.coverage.extras) for summary in summaries.values())
    if len(state.sent_log_digests) + len(prefixes) + num_summary_entries > MAX_STATE_ENTRIES:
        state = replace(state, sent_log_digests={})
        prefixes, summaries = frozenset(message.complete_prefixes), new_summaries
    return replace(
        state,
        their_digest=message.set_digest,
        their_summaries=summaries,
        their_complete_prefixes=prefixes,
        their_branches=message.branches[:MAX_BRANCHES],
    )


def _drop_matching_summaries(
    summaries: Mapping[bytes, LogSummary], prefixes: Collection[str]
) -> dict[bytes, LogSummary]:
    """Return `summaries` without the authors whose hexadecimal keys start with one of `prefixes`."""
    prefix_set, lengths = frozenset(prefixes), {len(prefix) for prefix in prefixes}
    hex_ids = ((author, author.hex()) for author in summaries)
    return {
        author: summaries[author] for author, hex_id in hex_ids if not any(hex_id[:n] in prefix_set for n in lengths)
    }


class _MessageBuilder:
    """Collects the summaries, complete prefixes and branches of one outgoing message."""

    def __init__(self, records: RecordSet) -> None:
        self._records, self._num_extras = records, 0
        self.summaries: dict[bytes, LogSummary] = {}
        self.complete_prefixes: list[str] = []
        self.branches: list[Branch] = []
        self.log_digests: dict[bytes, bytes | None] = {}

    def __bool__(self) -> bool:
        return bool(self.summaries or self.complete_prefixes or self.branches)

    def add_subtree(self, prefix: str) -> None:
        """Add a summary for each author under `prefix`, or a branch if there are too many authors."""
        authors = self._records.authors(prefix)
        if len(authors) <= LEAF_AUTHORS:
            self.complete_prefixes.append(prefix)
            for author in authors:
                self.add_summary(author)
        else:
            self.branches.append(Branch(prefix, tuple(map(self._records.branch_digest, _iter_child_prefixes(prefix)))))

    def add_summary(self, author: bytes) -> None:
        """Add the author's summary.

        If we have no records from the author, tell the peer so by adding the author's whole key to `complete_prefixes`.
        """
        if author in self._records.logs:
            digest, coverage = self._records.log_digest(author), self._records.coverage(author)
            extras = coverage.extras[: max(1, MAX_EXTRAS - self._num_extras)]
            self._num_extras += len(extras)
            self.summaries[author] = LogSummary(ContextEntry(author, coverage.prefix, extras), digest)
            self.log_digests[author] = digest
        else:
            self.complete_prefixes.append(author.hex())
            self.log_digests[author] = None


def _iter_child_prefixes(prefix: str) -> Iterator[str]:
    return (prefix + digit for digit in HEX_DIGITS)


def _find_differing_prefixes(records: RecordSet, branches: Iterable[Branch]) -> Iterator[str]:
    """Yield the prefixes of the subtrees whose digests in the peer's branches differ from ours."""
    for branch in branches:
        for prefix, digest in zip(_iter_child_prefixes(branch.prefix), branch.digests, strict=False):
            if records.branch_digest(prefix) != digest:
                yield prefix


def _find_authors_to_summarize(
    records: RecordSet, state: SyncState, updated_authors: Collection[bytes], is_restart: bool
) -> Iterator[bytes]:
    """Yield the authors whose summaries should go in the next message.

    The candidates are `updated_authors` and the authors that the peer has summarized. An author is skipped if the
    peer's summary of that author matches ours, or if we have already sent our current summary of that author.
    """
    for author in dict.fromkeys((*updated_authors, *(() if is_restart else state.their_summaries))):
        our_digest = records.log_digest(author) if author in records.logs else None
        their_summary = state.their_summaries.get(author)
        may_differ = their_summary is None or their_summary.digest != our_digest
        if may_differ and state.sent_log_digests.get(author, b"") != our_digest:
            yield author


def _find_missing_records(records: RecordSet, state: SyncState) -> Iterator[Record]:
    """Yield the records that the peer's summaries suggest it lacks. Skip records already sent in this exchange."""
    if state.their_digest in (None, records.digest):
        return
    covered_authors = (author for prefix in sorted(state.their_complete_prefixes) for author in records.authors(prefix))
    for author in dict.fromkeys((*state.their_summaries, *covered_authors)):
        summary = state.their_summaries.get(author)
        if author not in records.logs or (summary is not None and summary.digest == records.log_digest(author)):
            continue
        has_conflict = summary is not None and summary.coverage == records.coverage(author)
        for seq, slot in records.logs[author].items():
            for record in slot:
                may_be_missing = has_conflict or len(slot) > 1 or summary is None or not summary.coverage.covers(seq)
                if may_be_missing and record.id not in state.sent_record_ids:
                    yield record


def _limit_total_bytes(records: Iterator[Record]) -> Iterator[Record]:
    """Yield records until their total size would exceed `MAX_RECORDS_BYTES`."""
    total = 0
    for record in records:
        if len(record.wire) > MAX_RECORDS_BYTES:
            continue  # The peer would reject such a large record. Skip it, so that later records are still sent.
        total += len(record.wire)
        if total > MAX_RECORDS_BYTES:
            return
        yield record
