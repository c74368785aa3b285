"""Check that the sync protocol terminates and converges, and that its cost and its messages are bounded."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from spikemesh.swarm.codec import decode_message, encode_message
from spikemesh.swarm.codec.decisions import MAX_ROSTER_BYTES
from spikemesh.swarm.codec.manifests import MAX_MANIFEST_BYTES
from spikemesh.swarm.crdt import (
    Accumulator,
    Manifest,
    Record,
    RecordSet,
    Replica,
    SignedManifest,
    SyncMessage,
    drop_unasked,
    make_push,
    respond,
    start_comparison,
)
from spikemesh.swarm.crdt.moderation import AddSealer, BanKey, RemoveSealer
from spikemesh.swarm.crdt.record_set import ID_DIGITS
from spikemesh.swarm.crdt.sync import MAX_LISTED_IDS, MAX_RANGES, MAX_RECORDS
from tests.swarm.crdt.builders import ADA, BO, CY, FOUNDER, START, Seal, apply, make_aggregate, make_record

BODY = make_record(ADA).body
ZERO = Accumulator.zero(1)
MAX_MESSAGES = ID_DIGITS + 3
"""Each message descends one digit. Id lists, wanted ids and records follow."""

# A member can search for ids with a common prefix. These ids go further, and may differ only in the last digit.
HEX = st.text("01f", max_size=3)
IDS = st.builds(
    lambda manifest, tail: bytes.fromhex(manifest + f"{tail:x}".rjust(64 - len(manifest), "0")), HEX, st.integers(0, 40)
)
ID_SETS = st.sets(IDS, max_size=20) | st.sets(IDS, min_size=40, max_size=80)


def make_replica(ids: Iterable[bytes]) -> Replica:
    """Return a replica with these ids in its tail. Each record's encoding is just its id."""
    tail = {record_id: Record(record_id, BODY, record_id) for record_id in ids}
    return Replica(RecordSet(START.roster, START.manifest, tail), ZERO)


@cache
def make_ids(count: int) -> list[bytes]:
    return [make_record(ADA, seq).id for seq in range(count)]


def transmit(message: SyncMessage) -> SyncMessage:
    """Pass a message through the decoder, which rejects whatever exceeds a limit."""
    assert decode_message(encode_message(message)) == message
    return message


def compare(
    nodes: list[Replica], *, is_full: tuple[bool, bool] = (False, False), inserts: bool = True
) -> list[SyncMessage]:
    """Run one comparison that `nodes[0]` starts, update `nodes`, and return the messages."""
    messages = [transmit(start_comparison(nodes[0], is_full=is_full[0]))]
    while not messages[-1].is_empty:
        assert len(messages) <= MAX_MESSAGES
        side = len(messages) % 2
        if inserts:
            nodes[side] = make_replica([*nodes[side].records.tail, *messages[-1].records])
        assert side == 1 or drop_unasked(messages[-1], messages[-2]) == messages[-1]
        messages.append(transmit(respond(nodes[side], messages[-1], is_full=is_full[side])))
    return messages


def count_bytes(messages: list[SyncMessage]) -> int:
    return sum(len(encode_message(message)) for message in messages)


@given(ID_SETS, ID_SETS, ID_SETS, st.booleans())
def test_one_comparison_sends_exactly_the_differences(
    shared: set[bytes], first: set[bytes], second: set[bytes], inserts: bool
) -> None:
    """A real node responds before it has downloaded the deltas, so the exchange must also end without inserts."""
    nodes = [make_replica(shared | first), make_replica(shared | second)]
    sent = [wire for message in compare(nodes, inserts=inserts) for wire in message.records]
    assert sorted(sent) == sorted((first ^ second) - shared)
    assert not inserts or nodes[0] == nodes[1] == make_replica(shared | first | second)


@pytest.mark.long
@pytest.mark.parametrize(
    ("first", "second"), [(slice(0), slice(2000)), (slice(2000), slice(0)), (slice(5500), slice(500, None))]
)
def test_repeated_comparisons_find_what_exceeds_one_message(first: slice, second: slice) -> None:
    nodes = [make_replica(make_ids(6000)[part]) for part in (first, second)]
    union = make_replica([*nodes[0].records.tail, *nodes[1].records.tail])
    for _ in range(16):
        compare(nodes)
    assert nodes == [union, union]


def test_equal_nodes_exchange_two_small_messages() -> None:
    messages = compare([make_replica(make_ids(6000))] * 2)
    assert len(messages) == 2 and count_bytes(messages) < 520


@pytest.mark.parametrize("num_missing", [1, 10, 100])
def test_cost_grows_with_the_difference_and_not_with_the_tail(num_missing: int) -> None:
    for ids in (make_ids(6000)[:300], make_ids(6000)):
        messages = compare([make_replica(ids[num_missing:]), make_replica(ids)])
        assert len(messages) <= 8 and count_bytes(messages) < 2200 + 800 * num_missing


@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize("size", [5, 200])
def test_full_node_delivers_its_records_but_receives_none(side: int, size: int) -> None:
    ids = make_ids(6000)[: 2 * size]
    nodes = [make_replica(ids[:size]), make_replica(ids[size:])]
    before = nodes[side]
    compare(nodes, is_full=(side == 0, side == 1))
    assert (nodes[side], nodes[1 - side]) == (before, make_replica(ids))


def test_only_the_higher_manifest_is_sent_and_tails_wait() -> None:
    lower = Replica(apply(START, make_record(BO, 1), Seal(), make_record(ADA, 1)), ZERO)
    higher = Replica(apply(START, make_record(BO, 1), make_record(BO, 2), Seal(), make_record(ADA, 2)), ZERO)
    for message in (start_comparison(lower), make_push(lower)):
        assert transmit(respond(higher, message)) == replace(
            make_push(higher), manifest=higher.records.manifest.signed.wire
        )
    assert respond(lower, start_comparison(higher)) == make_push(lower)


def test_all_decisions_are_sent_once_and_only_the_difference_comes_back() -> None:
    shared = apply(START, AddSealer(ADA))
    first = apply(shared, BanKey(BO), make_record(ADA, 1))
    second = apply(shared, BanKey(CY), make_record(ADA, 2))
    reply = transmit(respond(Replica(second, ZERO), start_comparison(Replica(first, ZERO))))
    assert reply.decisions == tuple(decision.wire for decision in second.roster.signed)
    assert not reply.id_lists

    united = first.with_decisions(second.roster.signed)
    answer = transmit(respond(Replica(united, ZERO), reply))
    assert answer.decisions == (first.roster.signed[-1].wire,)


def test_largest_manifest_follows_the_largest_roster_in_a_second_message() -> None:
    records = apply(START, AddSealer(ADA), make_record(ADA), Seal())
    decision = records.roster.signed[0]._replace(wire=bytes(MAX_ROSTER_BYTES))
    signed = SignedManifest(records.rank.id, records.manifest.body, bytes(MAX_MANIFEST_BYTES))
    behind = START.with_decisions([decision])
    ahead = Replica(RecordSet(behind.roster, Manifest(signed)), ZERO)
    assert transmit(respond(ahead, make_push(Replica(START, ZERO)))).decisions == (decision.wire,)
    assert transmit(respond(ahead, make_push(Replica(behind, ZERO)))).manifest == signed.wire


def test_void_manifest_is_not_offered() -> None:
    shared = apply(START, AddSealer(ADA), AddSealer(BO), AddSealer(CY))
    removal = apply(shared, RemoveSealer(ADA))
    rival = apply(shared, RemoveSealer(BO), RemoveSealer(FOUNDER), make_record(CY), Seal(ADA))
    newcomer = make_push(Replica(START, ZERO))
    assert respond(Replica(rival, ZERO), newcomer).manifest
    assert not respond(Replica(rival.with_decisions(removal.roster.signed), ZERO), newcomer).manifest


def test_push_is_bounded_and_starts_no_comparison() -> None:
    sender = make_replica(make_ids(6000))
    push = transmit(make_push(sender, sender.records.tail.values()))
    assert len(push.records) == MAX_RECORDS and respond(make_replica([]), push).is_empty


def test_push_of_large_aggregates_fits_into_a_message() -> None:
    aggregates = [make_aggregate(FOUNDER, [number.to_bytes(32, "big") for number in range(256)])] * MAX_RECORDS
    assert 0 < len(transmit(make_push(make_replica([]), aggregates)).records) < MAX_RECORDS


@cache
def make_crowded_replica() -> Replica:
    """Return a replica in which every range of up to two digits is too large to list, as is one of 62 digits."""
    return make_replica([*make_ids(12_000), *(number.to_bytes(32, "big") for number in range(256))])


def test_hostile_responder_cannot_prolong_an_exchange() -> None:
    """The peer claims a difference in every range that it may, and also keeps repeating its first requests."""
    replica = make_crowded_replica()
    requests = [start_comparison(replica)]
    while not (request := requests[-1]).is_empty:
        assert len(requests) <= MAX_MESSAGES
        subranges = [prefix + "0" for prefix in request.fingerprints if len(prefix) < ID_DIGITS]
        reply = replace(
            make_push(make_replica([])),
            fingerprints=dict.fromkeys(["", "0", *subranges][:MAX_RANGES], bytes(16)),
            id_lists={"": ()},
            wanted=(bytes(32),),
        )
        requests.append(transmit(respond(replica, drop_unasked(transmit(reply), request))))
    assert sum(len(request.records) for request in requests) < 2 * MAX_RECORDS


PREFIXES = st.one_of(
    st.lists(st.text("0123456789abcdef", max_size=3) | st.integers(0, 64).map("0".__mul__), max_size=40),
    st.sampled_from([1, 2, 3, 64]).map(lambda digits: [f"{n:0{digits}x}" for n in range(MAX_RANGES)]),
)


@pytest.mark.long
@given(PREFIXES, PREFIXES, st.sampled_from([0, MAX_LISTED_IDS]), st.sampled_from([0, MAX_RECORDS]))
def test_response_to_a_hostile_message_is_within_the_limits(
    differing: list[str], listed: list[str], num_unknown: int, num_wanted: int
) -> None:
    """The ranges may overlap, the listed ids lie outside their ranges, and one id is wanted many times."""
    replica = make_crowded_replica()
    message = replace(
        make_push(make_replica([])),
        fingerprints=dict.fromkeys(differing, bytes(16)),
        id_lists=dict.fromkeys(listed, (b"\xff" * 32,) * num_unknown),
        wanted=(bytes(32),) * num_wanted,
    )
    transmit(respond(replica, transmit(message)))
