"""The record set: the records that a node holds, and the rules for which of them count.

Which updates are visible depends only on the content of the set, and not on the order of arrival, so nodes with equal
sets have equal models. The same holds for the shares with which the updates of workers who have lost contact are
averaged (see `branches`), and for which of two histories of one key counts (see `timelines`).

Members only add updates, and the admin removes only updates that its node has observed. The set is thus an
observed-remove set (OR-Set; Shapiro et al. 2011) with a single remover. The roster is a grow-only set. Of all
manifests, only the one with the highest `Rank` is kept.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain

import msgspec
from blake3 import blake3

from spikemesh.swarm.crdt.branches import compute_shares, encode_version_vector, find_conflicts, find_waiting
from spikemesh.swarm.crdt.credit import MAX_ACTIVE_UPDATES, Credit, add_up_credit, find_active_workers
from spikemesh.swarm.crdt.guest_list import Approval, derive_code
from spikemesh.swarm.crdt.manifest import LOWEST_RANK, Curve, Manifest, Rank
from spikemesh.swarm.crdt.records import FULL_SHARE, MAX_COUNTER, AggregateEntry, Genesis, Record, Update
from spikemesh.swarm.crdt.roster import Decision, Roster
from spikemesh.swarm.crdt.tallies import Tally, get_order
from spikemesh.swarm.crdt.timelines import Histories, Tip, choose_histories

ID_DIGITS = 64
"""Number of hexadecimal digits in a record id."""


@dataclass(frozen=True, eq=False)
class RecordSet:
    """An immutable set of records whose signatures have been verified.

    The history can have millions of records. `__iter__` and `iter_visible` read all of it, and
    `num_banned_tokens` may do so once after a ban.

    Attributes:
        roster: The admin's decisions.
        manifest: The manifest in force, with its history.
        tail: The records outside the history that the roster and the manifest admit, by id and in order of arrival.
    """

    roster: Roster
    manifest: Manifest
    tail: Mapping[bytes, Record] = field(default_factory=dict)

    @classmethod
    def initial(cls, genesis: Genesis, run_id: bytes) -> RecordSet:
        """Return the set of a node that has received nothing."""
        return cls(Roster.initial(genesis, run_id), Manifest.initial(genesis, run_id))

    # --- Growing

    def admits(self, record: Record) -> bool:
        """Return whether a record belongs in the tail."""
        return self.roster.admits(record) and self.manifest.leaves_room_for(record)

    def accepts(self, record: Record) -> bool:
        """Return whether inserting `record` would change the set."""
        return record.id not in self.tail and self.admits(record)

    def insert(self, records: Iterable[Record]) -> RecordSet:
        """Return a set that also contains those of `records` that it accepts, or this set itself if there are none."""
        new = {record.id: record.with_share(FULL_SHARE) for record in records if self.accepts(record)}
        return RecordSet(self.roster, self.manifest, {**self.tail, **new}) if new else self

    def with_decisions(self, decisions: Iterable[Decision]) -> RecordSet:
        """Return the set with these decisions and without the tail's updates that they exclude, or else this set."""
        roster = self.roster.insert(decisions)
        if roster is self.roster:
            return self
        tail = {record.id: record for record in self.tail.values() if roster.admits(record)}
        return RecordSet(roster, self.manifest, tail)

    def with_manifest(self, manifest: Manifest, has_delta: Callable[[bytes], bool] = lambda _: True) -> RecordSet:
        """Return the set under a valid `manifest`, or this set itself if `manifest` does not outrank the current one.

        If two sealers have signed at the same time, `manifest` may lack updates that the current manifest seals. Such
        an update returns to the tail, to be sealed again, if `has_delta` is true for the hash of its delta.
        """
        if manifest.rank <= self.rank or self.roster.is_void(manifest.body):
            return self
        returning = (record for record in self.manifest.iter_gained(manifest) if has_delta(record.body.delta_hash))
        return RecordSet(self.roster, manifest).insert(chain(returning, self.tail.values()))

    @cached_property
    def rank(self) -> Rank:
        """The rank that a manifest must exceed to replace the current one.

        A node may adopt a manifest, and learn only afterward that the admin had removed its signer. The node keeps that
        model for now, but the lowest rank makes it take any valid manifest instead.
        """
        return LOWEST_RANK if self.roster.is_void(self.manifest.body) else self.manifest.rank

    @cached_property
    def sealers_in_turn(self) -> list[bytes]:
        """The sealers in the order in which they act. The last one to seal comes first, as it is probably online."""
        return sorted(self.roster.sealers, key=lambda key: (key != self.manifest.body.signer, key))

    # --- Reading

    @property
    def num_fragments(self) -> int:
        """The number of aggregates in a complete round of an aggregator."""
        return self.roster.genesis.num_fragments

    @cached_property
    def curve(self) -> Curve:
        """The manifest's validation curve, without the points of removed sealers or of tokens that no longer count."""
        by_sealers = (point for point in self.manifest.body.curve if point.signer in self.roster.sealers)
        return tuple(point for point in by_sealers if point.num_tokens <= self.num_merged_tokens)

    def __iter__(self) -> Iterator[Record]:
        """Iterate in log order: over the history, including removed updates, and then over `unsealed`."""
        return chain(self.manifest.history, self.unsealed.values())

    def __len__(self) -> int:
        return len(self.manifest.history) + len(self.unsealed)

    def __contains__(self, record_id: bytes) -> bool:
        return record_id in self.tail or bool(self.manifest.history.find_id(record_id))

    def __eq__(self, other: object) -> bool:
        return self.digest == other.digest if isinstance(other, RecordSet) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.digest)

    @cached_property
    def digest(self) -> bytes:
        """The 32-byte hash of the whole set. Sets with equal digests have the same visible updates."""
        return blake3(self.roster.digest + self.manifest.signed.id + b"".join(self._sorted_ids)).digest()

    @cached_property
    def unsealed(self) -> Mapping[bytes, Record]:
        """The visible updates of the tail, by id and with their shares.

        They are sorted by Lamport clock, and then by arrival. An update thus comes after those that it was computed
        from, so a rollback to one update also removes everything that builds on it.
        """
        ordered = sorted(self.tail.values(), key=lambda record: record.body.clock)
        left_out = self.waiting | self.superseded
        settled = (record for record in ordered if record.id not in left_out)
        shares = compute_shares(find_conflicts(settled, self.num_fragments))
        shares.update(dict.fromkeys(left_out, 0))
        return {record.id: record.with_share(shares.get(record.id, FULL_SHARE)) for record in ordered}

    @cached_property
    def waiting(self) -> frozenset[bytes]:
        """The ids of the tail's updates that conflict with a sealed branch. Their share is 0 until the next seal."""
        if not self.tail:
            return frozenset()
        sealed = {key: tally for key, tally in self.manifest.tallies.workers.items() if tally.num_updates}
        get_share = self.manifest.body.get_share
        lowered = {key for key, tally in sealed.items() if get_share(tally.last_position) < FULL_SHARE}
        candidates = (record for record in self.tail.values() if record.id not in self.superseded)
        return find_waiting(candidates, (tally.latest for tally in sealed.values()), lowered, self.num_fragments)

    @cached_property
    def _histories(self) -> Histories:
        return choose_histories(self.tail.values(), self.manifest.tips)

    @property
    def superseded(self) -> frozenset[bytes]:
        """The ids of the tail's updates that are on the losing side of a fork. Their share is 0 for good."""
        if not self.tail:  # The tips of a draft are not known yet, and finding them would read the whole history.
            return frozenset()
        return self._histories.superseded

    @property
    def forked(self) -> list[Update]:
        """Those of the superseded updates whose own worker has forked. The others were trained on them."""
        return [record.body for record in self._histories.forked]

    def get_tip(self, worker: bytes) -> Tip | None:
        """Return the update that the next one of this `Update.worker` must continue, if there is one."""
        tip = self._histories.tips.get(worker)
        tally = self.manifest.tallies.workers.get(worker)
        if tally is None or not tally.num_records or tally.latest.timeline is None:
            return tip
        # Later updates may be sealed with the share 0. Going back behind them would look like a fork to other nodes.
        last_sealed = Tip.of(tally.latest)
        return last_sealed if tip is None or last_sealed.descends_from(tip) else tip

    def is_visible(self, record_id: bytes) -> bool:
        return record_id in self.unsealed or self.manifest.is_visible(record_id)

    def find_visible(self, record_id: bytes) -> Record | None:
        """Return the visible update with this id, which has its share."""
        return self.unsealed.get(record_id) or self.manifest.find_visible(record_id)

    @property
    def num_visible(self) -> int:
        return self.manifest.num_visible + len(self.unsealed)

    def iter_visible(self) -> Iterator[Record]:
        """Yield the visible updates in log order. This reads the whole history."""
        sealed = (entry.record for entry in self.manifest.iter_entries() if entry.removal is None)
        return chain(sealed, self.unsealed.values())

    def iter_newest(self, limit: int) -> Iterator[Record]:
        """Yield the visible ones among the last `limit` updates in log order, newest first."""
        yield from list(self.unsealed.values())[::-1][:limit]
        for entry in self.manifest.iter_backward(start=max(0, len(self) - limit)):
            if entry.removal is None:
                yield entry.record

    def iter_changed(self, other: RecordSet) -> Iterator[Record]:
        """Yield the visible updates that `other` may lack or give another share, in log order."""
        return chain(self.manifest.iter_changed(other.manifest), self.unsealed.values())

    def iter_gained(self, other: RecordSet) -> Iterator[Record]:
        """Yield the updates that are visible here and not in `other`, in log order."""
        return (record for record in self.iter_changed(other) if not other.is_visible(record.id))

    def find_by_delta(self, delta_hash: bytes) -> Update | None:
        """Return an update with this delta, even if it was removed."""
        for record in self.tail.values():
            if record.body.delta_hash == delta_hash:
                return record.body
        positions = self.manifest.history.find_delta(delta_hash)
        return self.manifest.history[positions[-1]].body if positions else None

    def find_tail_ids(self, prefix: str) -> list[bytes]:
        """Return the sorted ids in the tail that start with the hexadecimal digits `prefix`."""
        lowest = bytes.fromhex(prefix.ljust(ID_DIGITS, "0"))
        highest = bytes.fromhex(prefix.ljust(ID_DIGITS, "f"))
        start = bisect_left(self._sorted_ids, lowest)
        stop = bisect_right(self._sorted_ids, highest)
        return self._sorted_ids[start:stop]

    @cached_property
    def _sorted_ids(self) -> list[bytes]:
        return sorted(self.tail)

    # --- Totals

    @cached_property
    def counts(self) -> Mapping[bytes, int]:
        """The number of visible updates that each member and guest has trained, by key. Aggregates are left out."""
        tallies = self.manifest.tallies
        counts = Counter({key: tally.num_updates for key, tally in tallies.guests.items()})
        counts.update(
            {key: tally.num_updates for key, tally in tallies.workers.items() if tally.latest.aggregate is None}
        )
        for record in self.unsealed.values():
            counts.update(record.body.counts)
        return +counts  # The unary plus drops the keys without updates.

    @property
    def num_trained_updates(self) -> int:
        """The total that users see. Unlike `num_visible`, it counts an aggregate as the guests' updates in it."""
        return sum(self.counts.values())

    def count_credit(self, key: bytes) -> Credit:
        """Return the updates and tokens of a member or guest, without those that were removed or have the share 0."""
        num_updates, num_tokens = self._unsealed_credit.get(key, Credit())
        for tally in self.list_tallies(key):
            num_updates += max(0, tally.num_updates - tally.num_discarded)
            num_tokens += tally.num_counting_tokens
        return Credit(num_updates, num_tokens)

    @cached_property
    def _unsealed_credit(self) -> Mapping[bytes, Credit]:
        return add_up_credit(record.body for record in self.unsealed.values() if record.share)

    def list_tallies(self, key: bytes) -> list[Tally]:
        """Return the totals of the sealed updates of `key`. There are two if it has been both a member and a guest."""
        tallies = self.manifest.tallies
        return [table[key] for table in (tallies.workers, tallies.guests) if key in table]

    @cached_property
    def guests(self) -> Mapping[bytes, AggregateEntry]:
        """Each guest's entry in the newest visible aggregate that lists it, which has its name and its reputation."""
        sealed = (tally.latest for tally in self.manifest.tallies.guests.values() if tally.num_records)
        return {
            entry.key: entry for update in chain(sealed, self._unsealed_aggregates) for entry in update.aggregate or ()
        }

    def admits_guest(self, key: bytes) -> bool:
        """Return whether `key` may be a guest: it is approved or has credit, or the door is open to all."""
        guest_list = self.roster.guest_list
        if guest_list.door.admits_all:
            return key not in self.roster.banned
        code = derive_code(key)
        is_known = code in guest_list.approvals or self.count_credit(key).num_updates > 0
        return is_known and code not in guest_list.withdrawn

    def list_implied_approvals(self) -> list[Approval]:
        """Return an approval for each guest that only its credit admits.

        Such a guest has come through the open door. If that was never open, it is from before version 4.
        """
        guest_list = self.roster.guest_list
        codes = {derive_code(key) for key in self.guests if self.count_credit(key).num_updates}
        unlisted = codes - guest_list.approvals.keys() - guest_list.withdrawn
        return [Approval(code, opening=guest_list.opening) for code in sorted(unlisted)]

    @cached_property
    def _unsealed_aggregates(self) -> list[Update]:
        return [record.body for record in self.unsealed.values() if record.body.aggregate is not None]

    @cached_property
    def active_workers(self) -> frozenset[bytes]:
        """The members and guests who have trained the newest updates. This needs no clock."""
        return find_active_workers(record.body for record in self.iter_newest(MAX_ACTIVE_UPDATES))

    @cached_property
    def num_merged_tokens(self) -> int:
        """The number of tokens in the model, which are those of the visible updates whose share is not 0."""
        num_sealed = sum(tally.num_counting_tokens for tally in self.manifest.tallies.workers.values())
        return num_sealed + sum(record.body.num_tokens for record in self.unsealed.values() if record.share)

    @cached_property
    def num_banned_tokens(self) -> int:
        """How many of the merged tokens have returned to the budget, because their keys are banned."""
        banned = self.roster.banned
        if not banned or self.budget_tokens is None:
            return 0
        num_unsealed = sum(credit.num_tokens for key, credit in self._unsealed_credit.items() if key in banned)
        entries = (entry for record in self.unsealed.values() if record.share for entry in record.body.aggregate or ())
        num_excess = sum(entry.num_excess_tokens for entry in entries if entry.key in banned)
        return self.manifest.count_banned_tokens(banned) + num_unsealed - num_excess

    @property
    def num_tokens(self) -> int:
        """The run's progress: the merged tokens, without those of banned keys."""
        return self.num_merged_tokens - self.num_banned_tokens

    @property
    def budget_tokens(self) -> int | None:
        """The run's current budget, or None if it has none."""
        return self.roster.settings.budget_tokens

    @property
    def is_budget_spent(self) -> bool:
        """Whether training is complete. A larger budget, a ban or removing updates can make this False again."""
        return self.budget_tokens is not None and self.num_tokens >= self.budget_tokens

    def get_latest(self, key: bytes) -> Update | None:
        """Return the newest visible update of a member, of a guest, or of the worker `derive_aggregate_key(signer)`.

        For a guest, it is the newest aggregate that lists the guest, after `Update.narrow_to`.
        """
        published = self._get_latest_published(key)
        if self._publishes_directly(key):
            return published
        aggregated = self._get_latest_aggregated(key)
        return max((update for update in (aggregated, published) if update is not None), key=get_order, default=None)

    def find_max_seq(self, key: bytes) -> int:
        """Return the highest sequence number under a key that `get_latest` takes, even that of a removed update."""
        tallies = self.manifest.tallies
        bodies = [record.body for record in self.tail.values()]
        seqs = [body.seq for body in bodies if body.worker == key]
        if key in tallies.workers:
            seqs.append(tallies.workers[key].max_seq)
        if not self._publishes_directly(key):
            entries = (body.find_entry(key) for body in bodies)
            seqs += [entry.seq for entry in entries if entry is not None]
            if key in tallies.guests:
                seqs.append(tallies.guests[key].max_seq)
        return max(seqs, default=0)

    def count_unused(self, key: bytes) -> int:
        """Return how many of a guest's updates up to `find_max_seq` have no credit, besides those that were removed.

        A guest numbers its updates in order, so every node can count the gaps, whatever has caused them.
        """
        num_removed = sum(tally.num_removed for tally in self.list_tallies(key))
        return max(0, self.find_max_seq(key) - self.count_credit(key).num_updates - num_removed)

    def _publishes_directly(self, key: bytes) -> bool:
        """Return whether `key` has published as a member. No aggregator can then use up its numbers by listing it."""
        return self._get_latest_published(key) is not None and self.is_member(key)

    def _get_latest_aggregated(self, key: bytes) -> Update | None:
        for aggregate in reversed(self._unsealed_aggregates):
            if entry := aggregate.find_entry(key):
                return aggregate.narrow_to(entry)
        tally = self.manifest.tallies.guests.get(key)
        return tally.latest if tally is not None and tally.num_records else None

    def _get_latest_published(self, key: bytes) -> Update | None:
        """Return the last sealed update of the worker `key`, or a later one in the tail."""
        candidates = []
        tally = self.manifest.tallies.workers.get(key)
        if tally is not None and tally.num_updates:
            candidates.append(tally.latest)
        if key in self._latest_unsealed:
            candidates.append(self._latest_unsealed[key])
        return max(candidates, key=get_order, default=None)

    @cached_property
    def _latest_unsealed(self) -> Mapping[bytes, Update]:
        oldest_first = sorted((record.body for record in self.unsealed.values()), key=get_order)
        return {body.worker: body for body in oldest_first}

    def is_member(self, key: bytes) -> bool:
        """Return whether the records show that `key` is a member: by a decision, or by its latest update's invite."""
        latest = self._get_latest_published(key)
        return self.roster.is_member(key, None if latest is None else latest.proof)

    def find_invites(self, key: bytes) -> list[bytes]:
        """Return the public keys of the invites under which `key` has published, ascending."""
        tally = self.manifest.tallies.workers.get(key)
        invites = set() if tally is None else set(tally.invites)
        for record in self.tail.values():
            if record.body.proof is not None and record.body.worker == key:
                invites.add(record.body.proof.invite)
        return sorted(invites)

    def find_invite_users(self, invite_key: bytes) -> set[bytes]:
        """Return the keys that have published under an invite."""
        users = {key for key, tally in self.manifest.tallies.workers.items() if invite_key in tally.invites}
        for record in self.tail.values():
            if record.body.proof is not None and record.body.proof.invite == invite_key:
                users.add(record.body.worker)
        return users

    @cached_property
    def tail_bytes(self) -> int:
        """The total size of the tail's deltas. A repeated delta counts each time, because each use must be merged."""
        return sum(record.body.delta_bytes for record in self.tail.values())

    @property
    def next_clock(self) -> int:
        """The Lamport clock for a new update, which sorts it after all updates in this set.

        The sealed updates count by their number and not by their clocks, so a false clock has no effect once it is
        sealed.
        """
        clocks = [record.body.clock for record in self.tail.values()]
        highest = max([len(self.manifest.history), *clocks])
        return min(MAX_COUNTER, highest + 1)

    def make_version_vector(self, worker: bytes) -> bytes:
        """Return the version vector for a new update that was trained on this set. `worker` is its `Update.worker`."""
        # An update that the admin has removed counts as received, because it is no sign of lost contact.
        tallies = self.manifest.tallies.workers
        latest = {key: msgspec.structs.replace(tally.latest, seq=tally.max_seq) for key, tally in tallies.items()}
        for key, update in self._latest_unsealed.items():
            if key not in latest or update.seq > latest[key].seq:
                latest[key] = update
        latest.pop(worker, None)

        # Name only a timeline that counts here. An update that names a superseded one is superseded too.
        bodies = (record.body for record in self.unsealed.values() if not record.share)
        without_share = {(body.worker, body.seq, body.timeline) for body in bodies}
        for key, update in latest.items():
            tip = self._histories.tips.get(key)
            timeline = None
            if tip is not None and tip.seq == update.seq and (key, *tip) not in without_share:
                timeline = tip.timeline
            latest[key] = msgspec.structs.replace(update, timeline=timeline)
        return encode_version_vector(latest.values())
