"""Tell apart two histories of one key, so that only one of them counts.

A node that is restored from an old copy of its folder can sign updates that continue an earlier one of its own, for
which other nodes have another continuation already. Both learn the same things, and their sum would damage the model.

Each process therefore signs its updates on a new timeline, which has a random id and names the timelines that it
continues. PostgreSQL tells the logs of restored databases apart in the same way. Of two updates of one worker,
normally one descends from the other. Otherwise the worker has *forked*, and the updates on one side are superseded.
See docs/design/membership.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from blake3 import blake3
from msgspec.structs import replace

from spikemesh.swarm.crdt.branches import KEY_PREFIX_BYTES, MAX_SEQ, VECTOR_ENTRY
from spikemesh.swarm.crdt.records import MAX_EARLIER_TIMELINES, MAX_TIMELINE_ID, Record, Timeline, TimelineEnd, Update


class Tip(NamedTuple):
    """The newest update of a worker's history."""

    seq: int
    timeline: Timeline

    @classmethod
    def of(cls, update: Update) -> Tip:
        assert update.timeline is not None
        return cls(update.seq, update.timeline)

    def descends_from(self, other: Tip) -> bool:
        """Return whether `other` is this update, or one that it is known to continue."""
        if other.timeline == self.timeline:
            return other.seq <= self.seq
        return any(end.id == other.timeline.id and other.seq <= end.seq for end in self.timeline.earlier)

    def rules_out(self, seq: int, timeline_id: int) -> bool:
        """Return whether the update that a version vector names like this is on another history than this update."""
        if timeline_id in (0, self.timeline.id) or seq > self.seq:  # A newer one may continue this one.
            return False
        return not self.may_descend_from(Tip(seq, Timeline(timeline_id, ())))

    def may_descend_from(self, other: Tip) -> bool:
        """The same, but also True if `other` is older than the timelines that this update still names."""
        earlier = self.timeline.earlier
        is_forgotten = len(earlier) == MAX_EARLIER_TIMELINES and other.seq < earlier[0].seq
        return is_forgotten or self.descends_from(other)


def continue_timeline(update: Update, tip: Tip | None, own: Timeline | None) -> Update:
    """Return a worker's next `update` with its timeline.

    Args:
        tip: The worker's newest update that is not superseded, if it has one.
        own: The timeline of this process's last update, if it has signed one.
    """
    # The tip can be older than this process, if the admin has removed its updates. That is no fork.
    if own is not None and (tip is None or Tip(MAX_SEQ, own).descends_from(tip)):
        return replace(update, timeline=own)
    earlier: tuple[TimelineEnd, ...] = ()
    if tip is not None:
        earlier = (*tip.timeline.earlier, TimelineEnd(tip.timeline.id, tip.seq))
    # No other process has this delta at this time, so the id is as good as a random one.
    digest = blake3(update.delta_hash + update.time_s.to_bytes(8)).digest(8)
    timeline_id = 1 + int.from_bytes(digest) % MAX_TIMELINE_ID
    return replace(update, timeline=Timeline(timeline_id, earlier[-MAX_EARLIER_TIMELINES:]))


class Histories(NamedTuple):
    """The one history of each worker that counts.

    Attributes:
        tips: Its newest update, by `Update.worker`.
        forked: The updates on other histories.
        superseded: The ids of those, and of the updates that were trained on them.
    """

    tips: Mapping[bytes, Tip]
    forked: list[Record]
    superseded: frozenset[bytes]


def choose_histories(records: Collection[Record], sealed_tips: Mapping[bytes, Tip]) -> Histories:
    """Decide which of `records` are superseded. Their order has no effect.

    A sealed history wins, because nodes may have deleted its deltas. Otherwise the one with the highest sequence
    number does.

    Args:
        sealed_tips: Each worker's newest sealed update that counts.
    """
    chains = defaultdict[bytes, list[Record]](list)
    for record in records:
        if record.body.timeline is not None:
            chains[record.body.worker].append(record)

    tips = dict(sealed_tips)
    forked = list[Record]()
    for worker, chain in chains.items():
        sealed = sealed_tips.get(worker)
        newest = None
        for record in sorted(chain, key=lambda record: (record.body.seq, record.id), reverse=True):
            update = Tip.of(record.body)
            fits_sealed = sealed is None or _is_on_history(update, sealed)
            if not fits_sealed or (newest is not None and not newest.may_descend_from(update)):
                forked.append(record)
            elif newest is None:
                newest = update
        if newest is not None and (sealed is None or newest.seq > sealed.seq):
            tips[worker] = newest

    superseded = [*forked, *_select_trained_on(records, forked, tips)]
    return Histories(tips, forked, frozenset(record.id for record in superseded))


def _is_on_history(update: Tip, sealed: Tip) -> bool:
    # A worker may restart any number of times between two seals. But an update that is that much older than a sealed
    # one is far more likely to come from a PC that was replaced than to be late.
    return update.may_descend_from(sealed) or sealed.descends_from(update)


def _select_trained_on(
    records: Collection[Record], forked: Iterable[Record], tips: Mapping[bytes, Tip]
) -> list[Record]:
    """Return those of `records` whose version vectors name an update of a losing history."""
    losing = set[tuple[bytes, int, int]]()
    for record in forked:
        update = Tip.of(record.body)
        losing.add((record.body.worker[:KEY_PREFIX_BYTES], update.seq, update.timeline.id))

    # The named update may be sealed already, or not have arrived. Its worker's tip can still show that it has lost.
    vectors = [set(VECTOR_ENTRY.iter_unpack(record.body.version_vector or b"")) for record in records]
    tips_by_prefix = defaultdict[bytes, list[Tip]](list)  # Two keys may start alike.
    for worker, tip in tips.items():
        tips_by_prefix[worker[:KEY_PREFIX_BYTES]].append(tip)
    for prefix, seq, timeline_id in set().union(*vectors):
        if prefix in tips_by_prefix and all(tip.rules_out(seq, timeline_id) for tip in tips_by_prefix[prefix]):
            losing.add((prefix, seq, timeline_id))
    return [record for record, vector in zip(records, vectors, strict=True) if not losing.isdisjoint(vector)]
