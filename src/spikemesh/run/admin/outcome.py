"""What an admin's command did or, in a preview, would do.

`compare` derives an `Outcome` from the node's records before and after a decision.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

from spikemesh.notices import Notice
from spikemesh.run.monitor.steering import iter_changes
from spikemesh.swarm.codec.codes import format_code
from spikemesh.swarm.crdt import Record, RecordSet, Update
from spikemesh.swarm.crdt.credit import add_up_credit
from spikemesh.swarm.crdt.guest_list import derive_code
from spikemesh.swarm.crdt.rounds import find_rounds
from spikemesh.utils.titles import SealerTitle, get_sealer_title
from spikemesh.utils.units import format_count

Risk = Literal[
    "outdated",
    "unseen members",
    "later training",
    "guests' work",
    "unchecked buffers",
    "lost buffers",
    "curve",
    "higher costs",
    "higher rate",
    "dataset",
]

MAX_SAFE_RATE_FACTOR = 4.0
"""A steeper rise of the learning rate is more often a typo than intended."""


class GuestWork(msgspec.Struct, frozen=True, kw_only=True):
    """What one guest has contributed to one or more aggregates.

    Attributes:
        key: The guest's public key as 64 hex digits.
        name: Its display name, which it chose itself.
        num_updates: The number of its updates in those aggregates.
        num_tokens: The number of tokens that it reports for these updates.
    """

    key: str
    name: str
    num_updates: int
    num_tokens: int


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What a command did or, in a preview, would do.

    Attributes:
        is_public: Whether the run is public. Its sealers are then its aggregators.
        is_signed: Whether a decision or a manifest was signed. It is False for a preview.
        is_delivered: Whether another member's node or a bucket has this node's decisions and manifest.
        has_reset: Whether the decision has a history reset, which replaces the manifest of every node.
        is_rollback: Whether that reset is a rollback or a return to a restore point.
        num_decisions: The number of decisions that the admin has signed, as far as this node knows.
        num_reached: The number of reachable peers and buckets.
        num_other_sealers: The number of sealers afterward, without this node.
        num_reached_sealers: How many of those responded.
        num_reached_members: The number of buckets and members that responded, without those that the command removes.
        is_behind: Whether this node stopped waiting for them before it had caught up.
        newest_update_s: The Unix time at which the newest update that this node knew was signed, if there is one.
        num_updates: The number of updates in the model afterward. Like the other counts, it includes those in
            aggregates.
        removed_updates: The ids of the updates and aggregates that the command removed from the model.
        num_removed_updates: The number of updates in them.
        num_removed_tokens: The number of tokens that these updates were trained on.
        removed_guests: The guests whose work is in the aggregates among these updates, those with the most tokens
            first.
        num_unlisted_aggregates: The number of removed aggregates whose guests are not known, because their round has
            not ended. The other counts leave their work out.
        num_restored_updates: The number of updates that count again, because a restore point has them.
        restore_point: The file name of the restore point that the command returned to, if any.
        to_initial_weights: Whether it returned to the initial weights, for lack of a restore point from before a
            wrong sum.
        wrong_sum_signer: The sealer that had signed a wrong sum, if this node had found one.
        num_unchecked_updates: The number of updates whose sum this node has taken on trust.
        unchecked_buffers: The names of the buffers that keep their values, although a removed sealer has signed them
            and this node cannot recompute them.
        lost_buffers: The names of the buffers that return to their initial values, because a removed update has
            changed them and this node cannot recompute them.
        num_removed_points: The number of points that the validation curve loses with their sealers.
        pin: The path at which this node has pinned the model from before the command, if it has.
        revoked_invites: The names of the invites that it revoked.
        approved_codes: The codes of the guests that it approved.
        withdrawn_codes: The codes whose approvals it withdrew, other than by banning their keys.
        withdrawn_links: The names of the personal links that it withdrew.
        excluded_keys: The keys that it banned, or that lost their membership with their invite.
        banned_guests: The guests among them that have credit, those with the most tokens first.
        unpublished_keys: Further keys that lost it. They are peers of this node that have not published an update.
        kept_keys: The keys that stay members although it revoked their invite.
        sealers: The keys of all sealers afterward.
        unseen_sealers: Those of them, except the founder, that have never published. Their invites are unknown.
        unknown_sealers: Those of these that have not signed an aggregate either, and are not this node or a member
            among its peers.
        added_sealers: The sealers that it named.
        removed_sealers: The sealers that it removed.
        removes_own_sealer: Whether this node is one of them.
        num_tokens: The number of tokens that count toward the budget afterward.
        num_returned_tokens: The number of tokens that a ban returns to the budget, although their updates stay.
        budget_tokens: The run's budget afterward. None for a run that is trained with `attach`.
        changes: The settings that the command changed, each as a phrase such as `learning rate 0.01`.
        rate_factor: The new learning rate divided by the old one.
        dataset_notices: What the check of a new dataset has found.
        raised_costs: The costs of a typical worker that rise so far that it must agree first, or "".
        loss_before_nats: The evaluation loss with the removed updates. None if none are removed, or it is unknown.
        loss_after_nats: The evaluation loss without them.
        ticket: The ticket of a new invite, or a new personal link. It is a secret.
    """

    is_public: bool = False
    is_signed: bool = False
    is_delivered: bool = False
    has_reset: bool = False
    is_rollback: bool = False
    num_decisions: int
    num_reached: int = 0
    num_other_sealers: int = 0
    num_reached_sealers: int = 0
    num_reached_members: int = 0
    is_behind: bool = False
    newest_update_s: int | None = None
    num_updates: int
    removed_updates: tuple[str, ...] = ()
    num_removed_updates: int = 0
    num_removed_tokens: int = 0
    removed_guests: tuple[GuestWork, ...] = ()
    num_unlisted_aggregates: int = 0
    num_restored_updates: int = 0
    restore_point: str | None = None
    to_initial_weights: bool = False
    wrong_sum_signer: str | None = None
    num_unchecked_updates: int = 0
    unchecked_buffers: tuple[str, ...] = ()
    lost_buffers: tuple[str, ...] = ()
    num_removed_points: int = 0
    pin: str | None = None
    revoked_invites: tuple[str, ...] = ()
    approved_codes: tuple[str, ...] = ()
    withdrawn_codes: tuple[str, ...] = ()
    withdrawn_links: tuple[str, ...] = ()
    excluded_keys: tuple[str, ...] = ()
    banned_guests: tuple[GuestWork, ...] = ()
    unpublished_keys: tuple[str, ...] = ()
    kept_keys: tuple[str, ...] = ()
    sealers: tuple[str, ...] = ()
    unseen_sealers: tuple[str, ...] = ()
    unknown_sealers: tuple[str, ...] = ()
    added_sealers: tuple[str, ...] = ()
    removed_sealers: tuple[str, ...] = ()
    removes_own_sealer: bool = False
    num_tokens: int = 0
    num_returned_tokens: int = 0
    budget_tokens: int | None = None
    changes: tuple[str, ...] = ()
    dataset_notices: tuple[Notice, ...] = ()
    rate_factor: float = 1.0
    raised_costs: str = ""
    loss_before_nats: float | None = None
    loss_after_nats: float | None = None
    ticket: str | None = None

    @property
    def sealer_title(self) -> SealerTitle:
        """What this run's users call its sealers."""
        return get_sealer_title(is_public=self.is_public)

    @property
    def may_be_outdated(self) -> bool:
        """Whether this node is behind, has reached nobody, or has reached none of the other sealers."""
        lacks_sealer = self.num_other_sealers > 0 and self.num_reached_sealers == 0
        return self.is_behind or self.num_reached_members == 0 or lacks_sealer

    @property
    def risks(self) -> dict[Risk, str]:
        """What the command may cost honest workers besides what it is meant to remove, each with a sentence."""
        title = self.sealer_title
        risks: dict[Risk, str] = {}
        if self.may_be_outdated and (self.has_reset or self.revoked_invites):
            risks["outdated"] = f"{self._explain_outdated()}, so this node may be out of date"
        if self.revoked_invites:
            risks["unseen members"] = (
                "whoever has a ticket with the revoked invite and is not listed as staying loses membership, even if "
                "this node has never heard of them. Whatever they and the banned keys have trained is discarded, "
                f"unless this node or {title.with_article} already has it"
            )
        if self.is_rollback:
            risks["later training"] = (
                "all training that this node has not seen is discarded too, up to the moment at which the others "
                "receive this decision"
            )
        elif self.has_reset and self.may_be_outdated:
            risks["later training"] = (
                f"training that this node has not seen may be discarded, unless another {title.noun} still has it"
            )
        others = [guest.key for guest in self.removed_guests if guest.key not in self.excluded_keys]
        has_bystanders = any(format_code(derive_code(bytes.fromhex(key))) not in self.withdrawn_codes for key in others)
        if not self.is_rollback and (has_bystanders or self.num_unlisted_aggregates):
            risks["guests' work"] = (
                "aggregates are removed in whole rounds, so every guest in such a round loses that work and its credit"
            )
        if self.unchecked_buffers:
            risks["unchecked buffers"] = (
                f"this node cannot recompute {_describe_buffers(self.unchecked_buffers)}, so a forgery there would "
                f"stay. If you suspect one, pass a restore point from before it to `--restore` of `{title.command}`"
            )
        if self.lost_buffers:
            risks["lost buffers"] = (
                f"this node cannot recompute {_describe_buffers(self.lost_buffers)} without the removed updates, so "
                "the initial values apply there until a worker trains again. A restore point would keep trained ones"
            )
        if self.num_removed_points:
            points = format_count(self.num_removed_points, "point")
            risks["curve"] = f"the validation curve loses the {points} that a removed {title.noun} has measured"
        if self.rate_factor > MAX_SAFE_RATE_FACTOR:
            risks["higher rate"] = f"this is {self.rate_factor:.0f} times the current rate, so training may diverge"
        if self.raised_costs:
            risks["higher costs"] = (
                f"for workers who have joined earlier, this raises {self.raised_costs}. Each of them pauses until its "
                "user runs `spikemesh resume --accept-costs`"
            )
        if warnings := [str(notice) for notice in self.dataset_notices if notice.level == "warning"]:
            risks["dataset"] = "\n".join(warnings)
        return risks

    def _explain_outdated(self) -> str:
        if self.is_behind:
            return "catching up has not finished (`admin sync` waits longer)"
        return f"no other {self.sealer_title.noun} responded" if self.num_other_sealers else "no other member responded"


def _describe_buffers(names: Sequence[str]) -> str:
    first = ascii(names[0])  # The run's creator chose it, and it must not control the terminal.
    return f"the buffer {first}" if len(names) == 1 else f"{len(names)} buffers, such as {first}"


def compare(before: RecordSet, after: RecordSet) -> Outcome:
    """Describe the step from one record set to another."""
    old = before.roster
    new = after.roster
    removed = _list_lost(before, after)
    revoked = [key for key in old.invites if old.is_invite_active(key) and not new.is_invite_active(key)]
    users = {key for invite in revoked for key in before.find_invite_users(invite)}
    # The invite of a sealer that has never published is unknown, so it may well stay a member.
    unseen = {key for key in old.sealers | new.sealers if not after.get_latest(key)}
    candidates = users | (old.admitted - unseen)
    left_out = {key for key in candidates if before.is_member(key) and not after.is_member(key)}
    # Compare the resets, not the sealers. If two machines sign a reset at once, only one wins. Repeating a removal that
    # has lost then changes only the reset's list.
    removed_before = old.resets[before.manifest.body.reset].removed_sealers
    removed_after = new.resets[after.manifest.body.reset].removed_sealers
    founder = set(new.decisions[after.manifest.body.run_id].body.sealers)
    without_decision = RecordSet(old, after.manifest, after.tail)
    # Other decisions only record the approvals that credit has implied.
    is_approval = new.settings == old.settings and new.highest_reset == old.highest_reset
    approved = [code for code, entry in new.guest_list.approvals.items() if entry != old.guest_list.approvals.get(code)]
    withdrawn = new.guest_list.withdrawn - old.guest_list.withdrawn - set(map(derive_code, new.banned - old.banned))
    return Outcome(
        is_public=new.genesis.is_public,
        has_reset=after.manifest.body.reset != before.manifest.body.reset,
        is_rollback=after.manifest.body.rollback_id != before.manifest.body.rollback_id,
        num_decisions=len(new.decisions) - 1,  # Nobody signed the first decision, which names the founder.
        newest_update_s=_find_newest_time_s(before),
        num_updates=after.num_trained_updates,
        removed_updates=tuple(record.id.hex() for record in removed),
        num_removed_updates=_count_updates(removed),
        num_removed_tokens=sum(record.body.num_tokens for record in removed),
        removed_guests=list_guest_work([record.body for record in removed]),
        num_unlisted_aggregates=sum(len(round_.positions) for round_ in find_rounds(removed) if not round_.is_finished),
        num_restored_updates=_count_updates(_list_lost(after, before)),
        revoked_invites=tuple(old.invites[key].name for key in revoked),
        approved_codes=tuple(map(format_code, approved)) if is_approval else (),
        withdrawn_codes=tuple(map(format_code, sorted(withdrawn & new.guest_list.approvals.keys()))),
        withdrawn_links=tuple(link.name for code, link in new.guest_list.vouchers.items() if code in withdrawn),
        excluded_keys=_format_keys((new.banned | left_out) - old.banned),
        banned_guests=_list_credit(before, new.banned - old.banned),
        kept_keys=_format_keys({key for invite in revoked for key in new.revoked[invite]}),
        sealers=_format_keys(new.sealers),
        unseen_sealers=_format_keys((new.sealers & unseen) - founder),
        added_sealers=_format_keys(new.sealers - old.sealers),
        removed_sealers=_format_keys(set(removed_after).difference(removed_before)),
        num_removed_points=sum(point.signer not in new.sealers for point in before.curve),
        num_tokens=after.num_tokens,
        num_returned_tokens=after.num_banned_tokens - without_decision.num_banned_tokens,
        budget_tokens=after.budget_tokens,
        rate_factor=(new.settings.learning_rate or 1.0) / (old.settings.learning_rate or 1.0),
        changes=tuple(iter_changes(old.settings, new.settings)),
    )


def list_guest_work(updates: Sequence[Update]) -> tuple[GuestWork, ...]:
    """Return what each guest has contributed to the aggregates among `updates`, those with the most tokens first."""
    aggregates = [update for update in updates if update.aggregate is not None]
    names = {entry.key: entry.name for update in aggregates for entry in update.aggregate or ()}
    guests = (
        GuestWork(key=key.hex(), name=names[key], num_updates=credit.num_updates, num_tokens=credit.num_tokens)
        for key, credit in add_up_credit(aggregates).items()
    )
    return tuple(sorted(guests, key=lambda guest: (-guest.num_tokens, guest.key)))


def _list_credit(records: RecordSet, keys: Iterable[bytes]) -> tuple[GuestWork, ...]:
    """Return the whole credit of the guests among `keys`, those with the most tokens first."""
    guests = []
    for key in keys:
        latest = records.get_latest(key)
        if latest is not None and latest.aggregate is not None:
            num_updates, num_tokens = records.count_credit(key)
            guests.append(GuestWork(key=key.hex(), name=latest.name, num_updates=num_updates, num_tokens=num_tokens))
    return tuple(sorted(guests, key=lambda guest: (-guest.num_tokens, guest.key)))


def _list_lost(before: RecordSet, after: RecordSet) -> list[Record]:
    """Return the updates that are removed in `after`, or whose side of a partition has lost there."""
    lost = []
    for record in before.iter_changed(after):
        remaining = after.find_visible(record.id)
        if remaining is None or remaining.share == 0 < record.share:
            lost.append(record)
    return lost


def _count_updates(records: Iterable[Record]) -> int:
    return sum(sum(record.body.counts.values()) for record in records)


def _find_newest_time_s(records: RecordSet) -> int | None:
    history = records.manifest.history
    last_sealed = history.iter_range(max(0, len(history) - 1), len(history))
    in_order = [*last_sealed, *records.unsealed.values()]
    return in_order[-1].body.time_s if in_order else None


def _format_keys(keys: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(key.hex() for key in sorted(keys))
