"""The `Genesis` that defines a run, and the `Update`s that workers sign and publish as `Record`s.

This module defines only the types. `spikemesh.swarm.codec` encodes, signs and validates them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Set
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal

import msgspec
from blake3 import blake3

from spikemesh.swarm.crdt.guest_list import AdmissionRules
from spikemesh.utils.coordinates import BufferSpec, TensorSpec
from spikemesh.utils.titles import SealerTitle, get_sealer_title

WEIGHT_ONE = 4096
"""The value of `Update.weight` that multiplies a delta by 1.0. No larger value is allowed."""

FULL_SHARE = 128
"""The value of `Record.share` with which an update has its full weight."""

MAX_COUNTER = 1 << 48
"""The largest sequence number, clock, rollback id, reset number or Unix time."""

MAX_BUDGET_TOKENS = 10**15
"""The largest budget. JavaScript and Prometheus can still represent it exactly."""

MAX_AGGREGATE_ENTRIES = 256
"""The most guests that one aggregate lists."""

MAX_FRAGMENTS = 16
"""The most fragments into which a public run cuts its model."""

MAX_TIMELINE_ID = 2**16 - 1
MAX_EARLIER_TIMELINES = 8
"""An update names at most this many of the timelines that it continues, which are the newest."""

Scalar = bool | int | float | str


FORMAT = 8
"""The format version of records, deltas, accumulators and the genesis. It never changes during a run."""


class LocalTensor(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A tensor that is not trained, and that each worker's own script provides when it calls `attach`.

    Attributes:
        name: The tensor's key in the state dict.
        kind: "frozen" for a parameter that is not trained, or "copy" if it began as a copy of a trainable one. Either
            may also be shared through `Genesis.buffers`. "buffer" for a persistent buffer that is not shared,
            "transient" for one that is not persistent, and "tied" for another name of a listed parameter.
        identity: The first name of a tied parameter. Otherwise the shape and hashes of the creator's values.
    """

    name: str
    kind: Literal["frozen", "copy", "buffer", "transient", "tied"]
    identity: str = ""


MAX_CREDITED_WORKERS = 500
MAX_EARLIER_DATASETS = 256


class CreditedWorker(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A worker's name, which may be empty, the first 16 hex digits of its key, and its credit."""

    name: str
    key: str
    is_guest: bool
    num_updates: int
    num_tokens: int


class Ancestry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Who has trained a run's initial weights in earlier runs, and the names of their datasets, oldest first."""

    workers: tuple[CreditedWorker, ...] = ()
    num_other_workers: int = 0
    datasets: tuple[str, ...] = ()


class Genesis(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The immutable description of a run. The hash of its canonical encoding is the run id.

    `architecture`, `dataset`, `model`, `train` and `outer` are settings for the code that computes updates. A node only
    passes them on.

    Attributes:
        format: The run's format version.
        name: A human-readable name.
        admin: Public key that signs the run's decisions, which state who may contribute and who may seal.
        founder: Public key of the run's first node, which is also its first sealer.
        default_invite: Public key of the run's first invite.
        is_public: Whether nodes without an invite may submit updates, as guests.
        architecture: Names the code that can run the model. A node stores and merges the weights of any architecture.
        dataset: Describes the data to train on and the validation set, in a format that belongs to `architecture`.
        budget_tokens: The number of tokens that all workers together train on, until the admin decides otherwise. None
            if the workers' own loops decide when to stop, as with `attach`.
        round_tokens: The number of tokens in one round of one member. It is None exactly if `budget_tokens` is.
        round_s: The length of the guests' rounds in a public run. None stands for a default, which depends on the size
            of the model and on the number of aggregators.
        min_round_s: The least length of that default. It follows from the organizer's connection and from the guests
            that they expect, which no other node knows. Only a run with default rounds has this field.
        num_fragments: The number of parts of the model that guests send, and aggregators publish, one after the other
            in each round. It is 1 in a private run.
        max_audited_tokens: Unused. The signed genesis of a run from before version 4 can have it.
        model: The model configuration.
        model_files: Further data of the model, such as its tokenizer. It is never code.
        reference_losses: What the founder's code for the model has computed on fixed inputs.
        train: The configuration of local training.
        outer: The configuration of the outer optimizer.
        tensors: The name and shape of each trainable tensor, sorted by name. The flat parameter vector concatenates the
            tensors in this order.
        buffers: The buffers and small frozen parameters of an attached model that nodes share, sorted by name.
        local_tensors: The tensors of an attached model that workers compare with their own, sorted by name.
        init_hash: BLAKE3 hash of the initial weights file.
        init_bytes: Size of the initial weights file.
        fixed_point_exponent: Sets the resolution of updates. If the accumulator holds the integer `n` for a parameter,
            the parameter equals its initial value plus `n * 2**fixed_point_exponent / WEIGHT_ONE`.
        ancestry: Only a run that continues another has this field. It serves only to give credit.
        admission: Whom a public run admits at first. Without this field, each guest needs an approval.
    """

    format: int = FORMAT
    name: str
    admin: bytes
    founder: bytes
    default_invite: bytes
    is_public: bool = False
    architecture: str = ""
    dataset: bytes = b""
    budget_tokens: int | None = None
    round_tokens: int | None = None
    round_s: float | None = None
    min_round_s: float | msgspec.UnsetType = msgspec.UNSET
    num_fragments: int = 1
    max_audited_tokens: int | msgspec.UnsetType = msgspec.UNSET
    model: dict[str, Scalar]
    model_files: bytes = b""
    reference_losses: tuple[float, ...] = ()
    train: dict[str, Scalar]
    outer: dict[str, Scalar]
    tensors: tuple[TensorSpec, ...]
    buffers: tuple[BufferSpec, ...] = ()
    local_tensors: tuple[LocalTensor, ...] = ()
    init_hash: bytes
    init_bytes: int
    fixed_point_exponent: int = -26
    ancestry: Ancestry | msgspec.UnsetType = msgspec.UNSET
    admission: AdmissionRules | msgspec.UnsetType = msgspec.UNSET

    @property
    def sealer_title(self) -> SealerTitle:
        """What this run's users call its sealers."""
        return get_sealer_title(is_public=self.is_public)

    @property
    def num_coordinates(self) -> int:
        """The length of the flat parameter vector, which is the number of trainable parameters."""
        return sum(spec.num_coordinates for spec in self.tensors)


class Proof(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Shows that a node holds an invite: the invite's public key, and its signature of the run id and node key."""

    invite: bytes
    signature: bytes


class AggregateEntry(msgspec.Struct, frozen=True, kw_only=True, array_like=True, forbid_unknown_fields=True):
    """What one guest has contributed to a round of aggregates, and what the aggregator thinks of that guest.

    Attributes:
        key: The guest's public key.
        seq: The sequence number of the guest's newest update that the aggregator has judged.
        round: The round that produced that update.
        num_updates: For how many updates the entry credits the guest, however many of their fragments have arrived.
            If it is 0, the entry only reports that the guest is no longer established.
        num_tokens: The tokens for which the entry credits the guest.
        num_excess_tokens: How many of them exceed the limit for one key. They have no weight, and spend no budget.
        name: The guest's display name, cut to 32 bytes of UTF-8. It is untrusted text.
        reputation: A moving average of the scores of the guest's updates. It is near 0 for noise.
        is_established: Whether an update of the guest has been used, and none has failed screening since.
        size: The norm of the update, over that which its tokens lead one to expect at the same learning rate.
        weight: The factor from 0 to 1 by which the aggregator has clipped the update.
        proven_tokens: Unused, like `speed` and `step`. Signed aggregates from before version 4 have values here.
    """

    key: bytes
    seq: int
    round: int
    num_updates: int
    num_tokens: int
    name: str = ""
    reputation: float = 0.0
    is_established: bool = False
    size: float = 1.0
    weight: float = 1.0
    proven_tokens: int = 0
    speed: int = 0
    step: int = 0
    num_excess_tokens: int = 0  # Saved tallies hold entries as arrays, so a new field must come last.

    @property
    def num_counted_tokens(self) -> int:
        """The tokens that decide the guest's weight, and that count toward the budget."""
        return self.num_tokens - self.num_excess_tokens


class TimelineEnd(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The id of a timeline, and the sequence number of the update at which a later one has continued it."""

    id: int
    seq: int


class Timeline(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The consecutive updates of one process. See `timelines`.

    Attributes:
        id: A random number from 1 to `MAX_TIMELINE_ID`.
        earlier: The timelines that lead to this one, oldest first.
    """

    id: int
    earlier: tuple[TimelineEnd, ...] = ()


@lru_cache(maxsize=256)
def derive_aggregate_key(signer: bytes) -> bytes:
    """Return the key under which a node's aggregates count as one worker, apart from that node's own training."""
    return blake3(b"spikemesh aggregates\0" + signer).digest()


class Update(msgspec.Struct, frozen=True, kw_only=True, array_like=True, forbid_unknown_fields=True):
    """The body of a record. It adds a weighted delta to the accumulator.

    The fields from `seq` on affect the accumulator only after a partition or a fork, through `Record.share`.

    Attributes:
        run_id: Hash of the run's genesis.
        signer: The public key that signs this update.
        proof: The signer's invite, if it has one.
        aggregate: Set if the signer is an aggregator and the delta combines its guests' updates of one fragment. It is
            empty, except in the aggregate that ends a round. That one lists by ascending key the guests whose work is
            in it or in the signer's aggregates since the last list, and `num_tokens` is the total that they count for.
        rollback_id: A number that changes whenever the admin rolls the model back, as of the start of the round. An
            unsealed update with an outdated one was trained on discarded weights, and does not count.
        weight: Multiplier of the delta, in units of `1 / WEIGHT_ONE`.
        delta_hash: BLAKE3 hash of the encoded delta, which is transferred separately.
        delta_bytes: Size of the encoded delta.
        seq: The number of this update among those of the node that trained it, counted from 1. It need not be unique.
            The fragments of a guest's update share one, whereas each aggregate has its own.
        round: The round that produced the delta, among those of the node that trained it, counted from 1.
        clock: A Lamport clock, which exceeds that of every update that the signer had merged. It orders the history.
        version_vector: For each other worker, the sequence number of the newest update that the signer had received, as
            encoded by `branches.encode_version_vector`. An update without one is on no branch.
        num_tokens: Number of tokens that the round trained on. They count toward the run's budget.
        step: The number of optimizer steps that the worker had taken in all. Faster workers may wait for it.
        time_s: Unix time of signing, by the signer's clock.
        name: The display name of the node that trained the update. It is untrusted text.
        loss_change: The held-out loss with this update minus the loss without it, as measured by the signer.
        disagrees: Whether the worker's updates point another way than the others', which suggests different data.
        delay: Set by a guest. It is for how many rounds the guest trains on before it has merged the aggregate with its
            update, as measured during this round. An aggregator takes shorter steps if its guests report a long delay.
        fragment: The index of the fragment that a guest's update or an aggregate changes. It is 0 for a member.
        timeline: Says which of the worker's updates this one continues. A guest's update has none.
    """

    run_id: bytes
    signer: bytes
    proof: Proof | None = None
    aggregate: tuple[AggregateEntry, ...] | None = None
    rollback_id: int = 0
    weight: int
    delta_hash: bytes
    delta_bytes: int
    seq: int
    round: int
    clock: int = 0
    version_vector: bytes | None = None
    num_tokens: int
    step: int = 0
    time_s: int = 0
    name: str = ""
    loss_change: float | None = None
    disagrees: bool = False
    delay: float | None = None
    fragment: int = 0
    timeline: Timeline | None = None

    @property
    def worker(self) -> bytes:
        """The key of the node that trained the update, or for an aggregate `derive_aggregate_key(signer)`."""
        return self.signer if self.aggregate is None else derive_aggregate_key(self.signer)

    @property
    def ends_round(self) -> bool:
        """False for an aggregate that leaves it to a later one to list its guests."""
        return self.aggregate is None or bool(self.aggregate)

    @property
    def counts(self) -> dict[bytes, int]:
        """The number of rounds of training that this update holds, by the key of the member or guest who did them."""
        if self.aggregate is None:
            return {self.signer: 1}
        return {entry.key: entry.num_updates for entry in self.aggregate if entry.num_updates}

    def involves(self, keys: Set[bytes]) -> bool:
        """Return whether one of `keys` has signed this update, or has trained a part of it."""
        return self.signer in keys or not keys.isdisjoint(self.counts)

    def find_entry(self, key: bytes) -> AggregateEntry | None:
        """Return the entry of the guest `key`, if this update is an aggregate that lists it."""
        entries = self.aggregate or ()
        index = bisect_left(entries, key, key=lambda entry: entry.key)
        return entries[index] if index < len(entries) and entries[index].key == key else None

    def narrow_to(self, entry: AggregateEntry) -> Update:
        """Return this aggregate as if it listed only `entry`, with that guest's counters, tokens and name."""
        return msgspec.structs.replace(
            self,
            aggregate=(entry,),
            seq=entry.seq,
            round=entry.round,
            version_vector=None,
            timeline=None,
            num_tokens=entry.num_tokens,
            name=entry.name,
        )


@dataclass(frozen=True, slots=True)
class Record:
    """An update with its signed encoding, whose signatures have been verified.

    Attributes:
        id: BLAKE3 hash of `wire`.
        body: The decoded update.
        wire: The signature and the encoded body, as they are sent and stored.
        share: How much of its signed weight the update has, from 0 to `FULL_SHARE`. It is lower if the update is on one
            of several branches that are averaged. `Manifest` and `RecordSet.unsealed` set it in what they return.
    """

    id: bytes
    body: Update
    wire: bytes
    share: int = FULL_SHARE

    @property
    def weight(self) -> int:
        """The multiplier of the delta in the accumulator, in units of `1 / WEIGHT_ONE`."""
        return self.body.weight * self.share // FULL_SHARE

    def with_share(self, share: int) -> Record:
        return self if share == self.share else replace(self, share=share)
