"""Check that the sync protocol converges, terminates, bounds its messages and avoids resending records."""

from __future__ import annotations

import dataclasses
import itertools
import random
from collections.abc import Sequence
from typing import Any

import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.codec import decode_message, encode_message
from spikemesh.crdt import (
    Accumulator,
    ContextEntry,
    LogSummary,
    Record,
    RecordSet,
    Replica,
    SyncMessage,
    SyncState,
    generate_sync_message,
    receive_sync_message,
)
from spikemesh.crdt.sync import LEAF_AUTHORS, MAX_EXTRAS, MAX_RECORDS_BYTES, MAX_STATE_ENTRIES, MAX_SUMMARIES
from tests.crdt import laws
from tests.crdt.exchange import Node, Transcript, index_by_wire, make_nodes, run_exchange
from tests.crdt.strategies import AUTHORS, Universe, delta_hash, make_contribution, record_subsets, universes
from tests.crdt.test_orders import build_universe

MAX_MESSAGES = 10
"""Enough messages for both sides to send a digest, summaries, one batch of records and a final digest."""

VALUES = {delta_hash({0: 1}): {0: 1}, delta_hash({1: 2}): {1: 2}}


def make_log(author: bytes, seqs: Sequence[int], *, payload: int = 0, wire_bytes: int = 0) -> list[Record]:
    """Create contributions of one author. Another `payload` gives different records with the same numbers."""
    name = sorted(VALUES)[payload]
    return [make_contribution(author, seq, 1, name, signature=bytes(wire_bytes)) for seq in seqs]


def make_universe(*parts: Sequence[Record]) -> Universe:
    return Universe(97, frozenset(), tuple(dict.fromkeys(itertools.chain(*parts))), VALUES)


def assert_equal(*nodes: Node) -> None:
    for node in nodes:
        laws.assert_accumulator_matches(node.universe, node.replica)
        assert node.digests == nodes[0].digests
        assert not node.pending


def assert_idle(a: Node, b: Node) -> None:
    assert a.send(1) is None
    assert b.send(0) is None


@given(st.data())
def test_exchange_converges_and_terminates(data: st.DataObject) -> None:
    universe = data.draw(universes())
    record_lists = data.draw(record_subsets(universe, 2))
    a, b = make_nodes(universe, *record_lists)
    records_by_wire = index_by_wire(*record_lists)
    transcript = run_exchange(a, b, records_by_wire, max_messages=MAX_MESSAGES)
    assert_equal(a, b)
    assert_idle(a, b)
    laws.assert_is_union(universe, a.replica, *(universe.record_set(records) for records in record_lists))
    equivocators = {group[0].author for group in a.replica.records.equivocations}
    for sender in (0, 1):
        sent_wires = transcript.records_sent_by(sender)
        assert len(sent_wires) == len(set(sent_wires)), "a record was sent twice in one exchange"
        own = {record.wire for record in record_lists[sender]}
        assert {records_by_wire[wire].author for wire in set(sent_wires) - own} <= equivocators, (
            "a received record was echoed"
        )


@given(st.data())
def test_equal_nodes_exchange_only_digests(data: st.DataObject) -> None:
    universe = data.draw(universes())
    a, b = make_nodes(universe, universe.records, universe.records[::-1])
    transcript = run_exchange(a, b, {})
    assert len(transcript.messages) == 2
    assert all(not message.summaries and not message.records for _, message in transcript.messages)
    assert_idle(a, b)


@given(st.data())
def test_new_records_are_sent_immediately_after_an_exchange(data: st.DataObject) -> None:
    """Once summaries are known, the first message carries exactly the new records."""
    universe = data.draw(universes())
    record_lists = data.draw(record_subsets(universe, 2))
    new_records = make_log(AUTHORS[1], [90, 91])
    universe = dataclasses.replace(universe, values={**universe.values, **VALUES})
    a, b = make_nodes(universe, *record_lists)
    records_by_wire = index_by_wire(universe.records, new_records)
    first = run_exchange(a, b, records_by_wire)
    equivocation_wires = {record.wire for group in a.replica.records.equivocations for record in group}
    a.replica = a.replica.insert(new_records, universe.delta)
    transcript = run_exchange(a, b, records_by_wire, max_messages=MAX_MESSAGES)
    assert_equal(a, b)
    expected = {record.wire for record in new_records}
    if any(message.summaries for sender, message in first.messages if sender == 1):
        assert set(transcript.messages[0][1].records) - equivocation_wires == expected
    assert set(transcript.records_sent_by(0)) - equivocation_wires == expected
    assert set(transcript.records_sent_by(1)) <= equivocation_wires


def test_messages_are_bounded() -> None:
    """A long log is split across messages within the size limit, and each record is sent once."""
    ours, theirs = (
        make_log(AUTHORS[0], range(1, 1200), wire_bytes=4000),
        make_log(AUTHORS[1], range(1, 300), wire_bytes=4000),
    )
    a, b = make_nodes(make_universe(ours, theirs), ours, theirs)
    transcript = run_exchange(a, b, index_by_wire(ours, theirs), max_messages=40)
    assert_equal(a, b)
    assert sorted(transcript.records_sent_by(0)) == sorted(record.wire for record in ours)
    assert sorted(transcript.records_sent_by(1)) == sorted(record.wire for record in theirs)
    largest = max(sum(map(len, message.records)) for _, message in transcript.messages)
    assert MAX_RECORDS_BYTES - 5_000 < largest <= MAX_RECORDS_BYTES


def test_oversized_record_does_not_block_others() -> None:
    """No valid record is this large, but the exchange must survive one."""
    huge = make_log(AUTHORS[0], [1], wire_bytes=MAX_RECORDS_BYTES + 1)
    rest = [*make_log(AUTHORS[0], range(2, 9)), *make_log(AUTHORS[2], range(1, 4))]
    a, b = make_nodes(make_universe(huge, rest), [*huge, *rest], [])
    run_exchange(a, b, index_by_wire(huge, rest), max_messages=MAX_MESSAGES)
    assert {record.id for record in b.replica.records} == {record.id for record in rest}


@pytest.mark.parametrize("apply_per_turn", [0, 1, 3])
def test_pending_records_are_not_resent(apply_per_turn: int) -> None:
    """The receiver replies before it has fetched the deltas, so its summaries are still outdated."""
    ours, theirs = make_log(AUTHORS[0], range(1, 20)), make_log(AUTHORS[1], range(1, 4))
    a, b = make_nodes(make_universe(ours, theirs), [*ours, *theirs], theirs)
    records_by_wire = index_by_wire(ours, theirs)

    def apply_slowly(node: Node) -> None:
        node.apply_pending(apply_per_turn)

    transcript = run_exchange(a, b, records_by_wire, before_send=apply_slowly, max_messages=100)
    b.apply_pending()
    assert sorted(transcript.records_sent_by(0)) == sorted(record.wire for record in ours)
    transcript = run_exchange(b, a, records_by_wire, node_ids=(1, 0))
    assert transcript.records_sent_by(0) == transcript.records_sent_by(1) == []
    assert_equal(a, b)


def test_exchange_terminates_if_peer_never_applies_records() -> None:
    """The peer rejects our records or cannot fetch their deltas. They are sent only once."""
    ours = make_log(AUTHORS[0], range(1, 20))
    a, b = make_nodes(make_universe(ours), ours, [])
    transcript = run_exchange(a, b, index_by_wire(ours), before_send=lambda node: None, max_messages=MAX_MESSAGES)
    assert len(transcript.records_sent_by(0)) == len(ours)
    assert_idle(a, b)
    b.pending.clear()
    b.reset_sync_state(0)
    run_exchange(b, a, index_by_wire(ours), node_ids=(1, 0))
    assert_equal(a, b)


# Equivocations


@pytest.mark.parametrize("others", [0, 5])
def test_equivocation_reaches_both_nodes(others: int) -> None:
    """Both nodes have the same sequence numbers, so only the hashes reveal the conflict."""
    common = make_log(AUTHORS[0], range(1, 1 + others))
    one, two = make_log(AUTHORS[0], [9], payload=0), make_log(AUTHORS[0], [9], payload=1)
    a, b = make_nodes(make_universe(common, one, two), [*common, *one], [*common, *two])
    assert a.replica.records.context == b.replica.records.context
    run_exchange(a, b, index_by_wire(common, one, two), max_messages=MAX_MESSAGES)
    assert_equal(a, b)
    assert len(a.replica.records.equivocations) == len(b.replica.records.equivocations) == 1


def test_equivocation_reaches_peer_with_longer_log() -> None:
    """The nodes first equalize their sequence numbers, and then the hashes reveal the conflict."""
    one, two = make_log(AUTHORS[0], [1, 2], payload=0), make_log(AUTHORS[0], [1, 3, 4], payload=1)
    a, b = make_nodes(make_universe(one, two), one, two)
    run_exchange(a, b, index_by_wire(one, two), max_messages=MAX_MESSAGES + 4)
    assert_equal(a, b)
    assert len(a.replica.records.equivocations) == 1


def test_equivocation_propagates_along_a_chain() -> None:
    """Five nodes hold five conflicting records, and each syncs only with its neighbors."""
    values = {delta_hash({i: 1}): {i: 1} for i in range(5)}
    conflicting = [make_contribution(AUTHORS[0], 1, 1, name) for name in values]
    universe = Universe(97, frozenset(), tuple(conflicting), values)
    nodes = make_nodes(universe, *([record] for record in conflicting))
    for _ in range(len(nodes)):
        for left, right in itertools.pairwise(range(len(nodes))):
            run_exchange(nodes[left], nodes[right], index_by_wire(conflicting), node_ids=(left, right))
    assert_equal(*nodes)
    smallest = sorted(record.id for record in conflicting)[:2]
    assert [record.id for record in nodes[0].replica.records] == smallest


def test_known_equivocations_are_not_resent() -> None:
    """An old equivocation must not add traffic to every later exchange."""
    conflicting = [*make_log(AUTHORS[0], range(1, 30), payload=0), *make_log(AUTHORS[0], range(1, 30), payload=1)]
    new_records = make_log(AUTHORS[1], [1])
    a, b = make_nodes(make_universe(conflicting, new_records), [*conflicting, *new_records], conflicting)
    transcript = run_exchange(a, b, index_by_wire(conflicting, new_records), max_messages=MAX_MESSAGES)
    assert transcript.records_sent_by(0) == [record.wire for record in new_records]
    assert transcript.records_sent_by(1) == []
    assert_equal(a, b)


def test_equivocation_is_sent_with_missing_records() -> None:
    """The conflicting pair accompanies the missing records, so the whole log need not be resent."""
    log, later = make_log(AUTHORS[0], range(1, 50)), make_log(AUTHORS[0], [50])
    conflicting = make_log(AUTHORS[0], [7], payload=1)
    a, b = make_nodes(make_universe(log, later, conflicting), [*log, *later, *conflicting], log)
    transcript = run_exchange(a, b, index_by_wire(log, later, conflicting), max_messages=MAX_MESSAGES)
    assert set(transcript.records_sent_by(0)) == {record.wire for record in (log[6], *later, *conflicting)}
    assert_equal(a, b)


def test_equal_digests_override_stale_summaries() -> None:
    """Both nodes received the same records from a third, so their summaries of each other are stale."""
    ours, theirs, new_records = make_log(AUTHORS[0], [1]), make_log(AUTHORS[1], [1]), make_log(AUTHORS[2], [1, 2])
    a, b = make_nodes(make_universe(ours, theirs, new_records), ours, theirs)
    records_by_wire = index_by_wire(ours, theirs, new_records)
    run_exchange(a, b, records_by_wire)
    for node in (a, b):
        node.replica = node.replica.insert(new_records, node.universe.delta)
    set_digest, accumulator_digest = b.digests
    a.receive(1, SyncMessage(set_digest=set_digest, accumulator_digest=accumulator_digest), records_by_wire)
    answer = a.send(1)
    assert answer is not None
    assert not answer.records
    assert not answer.summaries and not answer.complete_prefixes


# Restarts: a node may reset its sync state at any time, without the peer's knowledge.


@given(st.data())
def test_either_side_can_restart(data: st.DataObject) -> None:
    """After any message loss, resetting one side is enough, regardless of who sends first."""
    universe = data.draw(universes())
    record_lists = data.draw(record_subsets(universe, 2))
    records_by_wire = index_by_wire(universe.records)
    a, b = make_nodes(universe, *record_lists)
    for _ in range(data.draw(st.integers(0, 4))):
        sender, receiver = data.draw(st.sampled_from([(0, 1), (1, 0)]))
        message = (a, b)[sender].send(receiver)
        if message is not None and data.draw(st.booleans()):
            (a, b)[receiver].receive(sender, message, records_by_wire)
            (a, b)[receiver].apply_pending()
    if data.draw(st.booleans()):
        a.reset_sync_state(1)
    else:
        b.reset_sync_state(0)
    if data.draw(st.booleans()):
        run_exchange(a, b, records_by_wire, node_ids=(0, 1), max_messages=2 * MAX_MESSAGES)
    else:
        run_exchange(b, a, records_by_wire, node_ids=(1, 0), max_messages=2 * MAX_MESSAGES)
    assert_equal(a, b)
    laws.assert_is_union(universe, a.replica, *(universe.record_set(records) for records in record_lists))


def test_restarting_side_delivers_new_records() -> None:
    """A restarts with new records, so B must resend its summaries although they are unchanged."""
    ours, theirs, new_records = make_log(AUTHORS[0], [1]), make_log(AUTHORS[1], [1]), make_log(AUTHORS[0], [2])
    a, b = make_nodes(make_universe(ours, theirs, new_records), ours, [*ours, *theirs])
    records_by_wire = index_by_wire(ours, theirs, new_records)
    run_exchange(a, b, records_by_wire)
    a.replica = a.replica.insert(new_records, a.universe.delta)
    a.reset_sync_state(1)
    run_exchange(a, b, records_by_wire, max_messages=MAX_MESSAGES)
    assert_equal(a, b)


def test_restart_is_repeated_until_peer_replies() -> None:
    """A's first restart message is lost, so its next message must be a restart too."""
    ours, theirs, new_records = make_log(AUTHORS[0], [1]), make_log(AUTHORS[1], [1]), make_log(AUTHORS[0], [2])
    a, b = make_nodes(make_universe(ours, theirs, new_records), ours, [*ours, *theirs])
    records_by_wire = index_by_wire(ours, theirs, new_records)
    run_exchange(a, b, records_by_wire)
    a.reset_sync_state(1)
    assert a.send(1) is not None
    a.replica = a.replica.insert(new_records, a.universe.delta)
    run_exchange(a, b, records_by_wire, max_messages=MAX_MESSAGES)
    assert_equal(a, b)


def test_equal_peer_replies_to_restart() -> None:
    """B must resend its unchanged digests, or A could not find out that they are equal."""
    universe = build_universe(300)
    a, b = make_nodes(universe, universe.records, universe.records)
    run_exchange(a, b, {})
    a.reset_sync_state(1)
    transcript = run_exchange(a, b, {})
    assert [sender for sender, _ in transcript.messages] == [0, 1]
    assert a.states[1].their_digest == a.replica.records.digest


@pytest.mark.parametrize("lost", range(6))
@pytest.mark.parametrize("restarting_side", ["caller", "callee"])
def test_loss_of_any_message_is_repaired(lost: int, restarting_side: str) -> None:
    universe = build_universe(300)
    a, b = make_nodes(universe, universe.records[::2], universe.records[1::2])
    records_by_wire = index_by_wire(universe.records)
    for turn in range(lost + 1):
        sender, receiver = turn % 2, 1 - turn % 2
        message = (a, b)[sender].send(receiver)
        if message is not None and turn < lost:
            (a, b)[receiver].receive(sender, message, records_by_wire)
            (a, b)[receiver].apply_pending()
    if restarting_side == "caller":
        a.reset_sync_state(1)
    else:
        b.reset_sync_state(0)
    run_exchange(a, b, records_by_wire, max_messages=2 * MAX_MESSAGES)
    assert_equal(a, b)


def test_peer_that_lost_its_data_receives_everything() -> None:
    """After B loses its disk and restarts, A resends even the records that it marked as sent."""
    universe = build_universe(300)
    a, b = make_nodes(universe, universe.records, universe.records[:9])
    records_by_wire = index_by_wire(universe.records)
    run_exchange(a, b, records_by_wire)
    b = make_nodes(universe, [])[0]
    run_exchange(b, a, records_by_wire, node_ids=(1, 0), max_messages=2 * MAX_MESSAGES)
    assert_equal(a, b)


def test_digest_only_reply_does_not_restart_exchange() -> None:
    """A node that must reply but has no message sends only its digests."""
    ours, theirs = make_log(AUTHORS[0], range(1, 9)), make_log(AUTHORS[1], [1])
    a, b = make_nodes(make_universe(ours, theirs), ours, theirs)
    records_by_wire = index_by_wire(ours, theirs)
    for _ in range(30):
        message = a.send(1)
        if message is None:
            break
        b.receive(0, message, records_by_wire)
        set_digest, accumulator_digest = b.digests
        answer = b.send(0) or SyncMessage(set_digest=set_digest, accumulator_digest=accumulator_digest)
        a.receive(1, answer, records_by_wire)
    else:
        pytest.fail("the same messages are resent to a slow peer forever")
    b.apply_pending()
    run_exchange(b, a, records_by_wire, node_ids=(1, 0))
    assert_equal(a, b)


def test_simultaneous_messages_converge() -> None:
    """Messages that cross in transit cause a repetition, but the exchange still terminates."""
    universe = build_universe(300)
    for seed in range(20):
        rng = random.Random(seed)
        record_lists = [rng.sample(universe.records, k=rng.randrange(len(universe.records))) for _ in range(2)]
        a, b = make_nodes(universe, *record_lists)
        records_by_wire = index_by_wire(universe.records)
        for _ in range(MAX_MESSAGES):
            crossing = a.send(1), b.send(0)
            if crossing == (None, None):
                break
            for receiver, (sender, message) in ((b, (0, crossing[0])), (a, (1, crossing[1]))):
                if message is not None:
                    receiver.receive(sender, message, records_by_wire)
                    receiver.apply_pending()
        else:
            pytest.fail("the exchange does not terminate")
        assert_equal(a, b)


# Malformed input from a peer


@pytest.mark.parametrize(
    "summaries",
    [
        (),
        (LogSummary(ContextEntry(AUTHORS[0], 1 << 60, ()), bytes(32)),),
        (LogSummary(ContextEntry(AUTHORS[0], 0, ()), bytes(32)),),
        (LogSummary(ContextEntry(b"", 3, (2, 2, 1)), b""),),
        (
            LogSummary(ContextEntry(AUTHORS[0], 3, ()), bytes(32)),
            LogSummary(ContextEntry(AUTHORS[0], 1, ()), bytes(32)),
        ),
    ],
)
def test_malformed_summaries_cost_few_messages(summaries: tuple[LogSummary, ...]) -> None:
    universe = build_universe(300)
    ours = universe.replica(universe.records)
    state = SyncState()
    for _ in range(5):
        message = SyncMessage(set_digest=bytes(32), accumulator_digest=bytes(32), summaries=summaries)
        state = receive_sync_message(state, message)
        for _ in range(3):  # a restart, summaries and the Merkle root
            state, _ = generate_sync_message(ours, state)
        assert generate_sync_message(ours, state)[1] is None
    assert len(state.sent_record_ids) <= len(ours.records)


# The work that a peer can cause. These tests count element accesses instead of measuring time.


class Accesses:
    count = 0


class CountingStr(str):
    def startswith(self, prefix: Any, *bounds: Any) -> bool:
        Accesses.count += len(prefix) if isinstance(prefix, tuple) else 1
        return super().startswith(prefix, *bounds)

    def __getitem__(self, index: Any) -> str:
        Accesses.count += 1
        return super().__getitem__(index)


class CountingAuthor(bytes):
    def hex(self, *_: Any) -> str:
        return CountingStr(super().hex())


class CountingTuple(tuple[int, ...]):
    def __contains__(self, number: object) -> bool:
        Accesses.count += len(self)
        return super().__contains__(number)

    def __getitem__(self, index: Any) -> Any:
        Accesses.count += 1
        return super().__getitem__(index)


def test_covers_uses_few_accesses() -> None:
    Accesses.count = 0
    entry = ContextEntry(bytes(32), 10, CountingTuple(range(12, 200_012, 2)))
    assert [entry.covers(number) for number in (0, 1, 10, 11, 12, 13, 200_010, 200_012)] == [
        False, True, True, False, True, False, True, False,
    ]  # fmt: skip
    assert Accesses.count < 200


def test_receive_is_linear_in_summaries_and_prefixes() -> None:
    Accesses.count = 0
    authors = [CountingAuthor(blake3(b"author %d" % n).digest()) for n in range(2000)]
    summaries = tuple(LogSummary(ContextEntry(author, 1), bytes(32)) for author in authors)
    state = receive_sync_message(SyncState(), SyncMessage(set_digest=bytes(32), summaries=summaries))
    parts = tuple(bytes.hex(author) for author in authors[:1000])
    state = receive_sync_message(state, SyncMessage(set_digest=bytes(32), complete_prefixes=parts))
    assert state.their_summaries.keys() == set(authors[1000:])
    assert Accesses.count < 10_000


def test_state_per_peer_is_bounded() -> None:
    ours, state = build_universe(300).replica([]), SyncState()
    for message in range(20):
        authors = [blake3(b"author %d of %d" % (n, message)).digest() for n in range(MAX_STATE_ENTRIES // 8)]
        summaries = tuple(LogSummary(ContextEntry(author, 1), bytes(32)) for author in sorted(authors))
        state = receive_sync_message(state, SyncMessage(set_digest=bytes(32), summaries=summaries))
        state, _ = generate_sync_message(ours, state)
        assert set(authors) <= state.their_summaries.keys()
        assert (
            len(state.their_summaries) + len(state.their_complete_prefixes) + len(state.sent_log_digests)
            <= MAX_STATE_ENTRIES + MAX_SUMMARIES
        )


def test_logs_with_many_gaps_give_valid_messages() -> None:
    """With a million extras, the summaries are truncated so that the peer accepts the message."""
    shared = build_universe(300).records[0]
    logs = {bytes([author]) * 32: dict.fromkeys(range(3, 1 << 20, 2), (shared,)) for author in range(2)}
    replica = Replica(RecordSet(frozenset(), logs), Accumulator.zero(1))
    _, message = generate_sync_message(replica, SyncState(their_digest=bytes(32), is_responder=True))
    assert message is not None and len(message.summaries) == 2
    decoded_message = decode_message(encode_message(message))
    assert (
        isinstance(decoded_message, SyncMessage)
        and sum(len(summary.coverage.extras) for summary in decoded_message.summaries) <= MAX_EXTRAS + 1
    )


# Many authors: the Merkle tree is compared level by level.


def make_many_authors(seed: int, count: int = 1000) -> list[Record]:
    """Create one record for each of `count` authors."""
    name = sorted(VALUES)[0]
    return [make_contribution(blake3(b"author %d of %d" % (n, seed)).digest(), 1, 1, name) for n in range(count)]


def count_summaries(transcript: Transcript) -> int:
    return sum(len(message.summaries) + len(message.complete_prefixes) for _, message in transcript.messages)


@pytest.mark.parametrize("missing", [(0, 0), (1, 0), (0, 1), (3, 2), (500, 500), (1000, 0), (0, 1000)])
def test_comparison_cost_scales_with_differences(missing: tuple[int, int]) -> None:
    records = make_many_authors(0)
    record_lists = records[missing[0] :], records[: len(records) - missing[1]]
    a, b = make_nodes(make_universe(records), *record_lists)
    transcript = run_exchange(a, b, index_by_wire(records))
    assert_equal(a, b)
    assert len(transcript.records_sent_by(0)) == missing[1] and len(transcript.records_sent_by(1)) == missing[0]
    differences = sum(missing)
    branches = [branch for _, message in transcript.messages for branch in message.branches]
    assert len(branches) <= 3 * differences
    assert (
        count_summaries(transcript) <= 2 * len(records)
        and count_summaries(transcript) <= 2 * LEAF_AUTHORS * differences
    )


def test_equivocation_is_found_among_many_authors() -> None:
    records = make_many_authors(0)
    other = [make_contribution(records[7].author, 1, 1, sorted(VALUES)[1])]
    a, b = make_nodes(make_universe(records, other), records, [*records[:7], *other, *records[8:]])
    run_exchange(a, b, index_by_wire(records, other))
    assert_equal(a, b)
    assert len(a.replica.records.equivocations) == 1


def test_announcement_ignores_other_differences() -> None:
    """B receives the announced record once, and its other differences are not compared."""
    records, ours, theirs = make_many_authors(0), make_many_authors(1, 1), make_many_authors(2, 5)
    a, b = make_nodes(make_universe(records, ours, theirs), [*records, *ours], [*records, *theirs])
    records_by_wire = index_by_wire(records, ours, theirs)
    for expected in (1, 0):
        a.reset_sync_state(1)
        transcript = run_exchange(a, b, records_by_wire, updated_authors=[ours[0].author])
        assert transcript.messages[0][1].restart == "announce"
        assert len(transcript.records_sent_by(0)) == expected and not transcript.records_sent_by(1)
        assert count_summaries(transcript) <= 3 and not any(message.branches for _, message in transcript.messages)
    a.reset_sync_state(1)
    run_exchange(a, b, records_by_wire)
    assert_equal(a, b)


def test_generate_sync_message_is_pure() -> None:
    universe = build_universe(300)
    replica = universe.replica(universe.records)
    state = SyncState()
    before = laws.dump(replica)
    first = generate_sync_message(replica, state)
    assert first == generate_sync_message(replica, state)
    assert state == SyncState()
    assert laws.dump(replica) == before
