"""The event bus counts every event and cannot be flooded."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from spikemesh.notices import Code, Notice
from spikemesh.swarm.events import MAX_EVENTS_PER_CODE, MAX_TRACKED_TOPICS, PERIOD_S, EventBus


class FakeClock:
    now_s = 0.0

    def monotonic_s(self) -> float:
        return self.now_s


def make_bus() -> tuple[EventBus, FakeClock, list[Notice]]:
    clock = FakeClock()
    delivered = list[Notice]()
    return EventBus(clock, delivered.append), clock, delivered  # type: ignore[arg-type]


@given(st.lists(st.tuples(st.integers(0, 60), st.integers(0, 29)), max_size=300))
def test_every_event_is_delivered_or_counted_within_the_rate_limit(occurrences: list[tuple[int, int]]) -> None:
    """Each of `occurrences` is (seconds since the previous event, peer)."""
    events, clock, delivered = make_bus()
    counts: dict[str, int] = {}
    for wait_s, peer in occurrences:
        clock.now_s += wait_s
        events.emit(Notice.warning(Code.PEER_DIVERGED, "diverged", peer=str(peer)))
        counts[str(peer)] = counts.get(str(peer), 0) + 1
    for peer in counts:
        clock.now_s += PERIOD_S  # In a new period, the next event is delivered with the suppressed count.
        events.emit(Notice.warning(Code.PEER_DIVERGED, "diverged", peer=peer))
        assert sum(event.count for event in delivered if event.fields["peer"] == peer) == counts[peer] + 1
    assert len(delivered) <= (clock.now_s // PERIOD_S + 1) * MAX_EVENTS_PER_CODE


def test_flood_from_many_peers_is_rate_limited() -> None:
    events, clock, delivered = make_bus()
    for peer in range(3 * MAX_TRACKED_TOPICS):
        events.emit(Notice.warning(Code.RECORD_REJECTED, "rejected", peer=str(peer), kind="record", reason="junk"))
    assert len(delivered) == MAX_EVENTS_PER_CODE
    events.emit(Notice.info(Code.PEER_CONNECTED, "connected", peer="1", name="Ada"))
    assert len(delivered) == MAX_EVENTS_PER_CODE + 1  # Each code has its own limit.
    clock.now_s = PERIOD_S
    events.emit(Notice.warning(Code.RECORD_REJECTED, "rejected", peer="0", kind="record", reason="junk"))
    assert len(delivered) == MAX_EVENTS_PER_CODE + 2
    assert len(events._topic_limits) <= MAX_TRACKED_TOPICS
