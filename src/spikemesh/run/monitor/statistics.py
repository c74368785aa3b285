"""The statistics that a node reports, and `status.json`, the file in which it saves the latest ones.

`collect.py` computes them. `spikemesh status`, the progress display and the dashboard read them. Start with
`NodeStatistics`, which contains all other classes. Keys, ids and digests are in hex.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import msgspec

from spikemesh.notices import Notice
from spikemesh.run.monitor.public_statistics import AggregatorStatistics, GuestStatistics
from spikemesh.swarm.roles import Role
from spikemesh.swarm.transport import Route
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.json_output import encode_json
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import read_file
from spikemesh.utils.titles import SealerTitle, get_sealer_title
from spikemesh.utils.units import UNKNOWN_LOSS_UNIT, LossUnit, format_bytes, format_count, nats_to_bits

if TYPE_CHECKING:  # `crdt` imports numpy, which would double the time of `spikemesh status`.
    from spikemesh.swarm.crdt.manifest import Curve

STATUS_NAME = "status.json"
MAX_LOSSES = 64


class LossPoint(msgspec.Struct, frozen=True, array_like=True):
    """The merged model's held-out loss, in nats per byte, after `num_updates` updates."""

    num_updates: int
    loss_nats: float


class DatasetStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """The dataset that a node trains on, and how much of it the node has read over all sessions."""

    name: str
    """The dataset's path, its name on the Hub, or its URLs."""
    num_bytes: int
    """The estimated size of its text."""
    num_downloaded_bytes: int = 0
    num_steps: int = 0
    num_tokens: int = 0
    num_trained_bytes: int = 0
    """The size of the text of those tokens. Text that was read twice counts twice."""
    loss_curve_nats: tuple[LossPoint, ...] = ()
    """The merged model's held-out losses, oldest first and spread evenly over the run."""

    def add_progress(
        self, *, num_steps: int, num_tokens: int, num_bytes: int, num_downloaded_bytes: int, losses: Iterable[LossPoint]
    ) -> DatasetStatistics:
        """Return a copy with more losses, and with more steps, which have read `num_tokens` of `num_bytes` in total."""
        return msgspec.structs.replace(
            self,
            num_steps=self.num_steps + num_steps,
            num_tokens=self.num_tokens + num_tokens,
            num_trained_bytes=self.num_trained_bytes + num_bytes,
            num_downloaded_bytes=self.num_downloaded_bytes + num_downloaded_bytes,
            loss_curve_nats=downsample_losses((*self.loss_curve_nats, *losses)),
        )


def downsample_losses(losses: tuple[LossPoint, ...]) -> tuple[LossPoint, ...]:
    """Thin `losses` to at most `MAX_LOSSES` points, by repeatedly dropping a point where they are densest."""
    positions = [point.num_updates for point in losses]
    points = list(losses)
    while len(points) > MAX_LOSSES:
        closest = min(range(1, len(points) - 1), key=lambda i: positions[i + 1] - positions[i - 1])
        del points[closest], positions[closest]
    return tuple(points)


class ValidationPoint(msgspec.Struct, frozen=True, kw_only=True):
    """A point of the run's validation curve.

    Attributes:
        num_tokens: The number of tokens that the merged model had been trained on.
        bits_per_byte: That model's loss on the run's validation set.
        digest: That model's digest. `spikemesh.evaluate` recomputes the loss from a folder that has the same digest.
        signer: The key of the sealer that has measured and signed the loss.
    """

    num_tokens: int
    bits_per_byte: float
    digest: str
    signer: str


class SettingsChange(msgspec.Struct, frozen=True, kw_only=True):
    """A decision that has changed the run's settings.

    Attributes:
        number: Counts such decisions from 1.
        num_tokens: The place on the validation curve from which the change applies.
        text: What has changed, such as `learning rate 0.01, new dataset`.
        old_learning_rate: The rate before, if the decision has changed it.
    """

    number: int
    num_tokens: int
    text: str
    old_learning_rate: float | None = None
    has_new_dataset: bool = False


def describe_curve(curve: Curve) -> tuple[ValidationPoint, ...]:
    """Convert the points of a manifest to the form that users see."""
    return tuple(
        ValidationPoint(
            num_tokens=point.num_tokens,
            bits_per_byte=nats_to_bits(point.loss_nats),
            digest=point.digest.hex(),
            signer=point.signer.hex(),
        )
        for point in curve
    )


class PeerStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """A peer that this node has been in contact with. Its name and version are self-reported."""

    id: str
    name: str
    version: str
    is_reachable: bool
    since_last_seen_s: float
    """Seconds since the peer's last message."""
    num_records_behind: int | None
    """How many of this node's records the peer lacked when last seen, or None if this node cannot tell."""
    route: Route | None = None
    """Whether the connection to the peer is "direct" or "relayed". None if there is no connection now."""


class WorkerShare(msgspec.Struct, frozen=True, kw_only=True):
    """A worker and its updates that are in the merged model, with their tokens."""

    id: str
    num_updates: int
    num_tokens: int = 0
    is_banned: bool = False


class WorkerStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """The training status of a node. `NodeStatistics.loss_unit` converts the losses to the unit that users see."""

    state: str
    """One of "starting", "training", "paused" or "done"."""
    round: int
    """The number of rounds that this node has completed."""
    num_tokens: int
    """The number of tokens that this node has trained on since it started."""
    tokens_per_s: float
    pause_reason: Notice | None = None
    """Why training is paused. It is None in the other states."""
    step: int = 0
    bytes_per_s: float = 0.0
    """The speed in bytes of text, which does not depend on the tokenizer. It is 0 for an attached model."""
    loss: float | None = None
    """Moving average of the training loss on this node's data."""
    held_out_loss: float | None = None
    """The merged model's held-out loss at the start of this round, or its latest after the last round."""
    metrics: dict[str, float] = {}
    """Further numbers that the latest training step has reported, by name."""
    eta_s: float | None = None
    """Estimated time until the budget is spent, at the swarm's speed during this node's recent rounds."""
    num_unpublished: int = 0
    """Number of this node's updates since it started that failed the self-check."""
    notices: tuple[Notice, ...] = ()
    """The current problems of training, most serious first."""
    restart_hint: str = ""
    """How to continue after the node has stopped, if not with `spikemesh join`."""

    def describe_speed(self) -> str:
        """Return the speed as `2400 tokens/s (6.40 kB/s of text)`, or only in tokens if the bytes are unknown."""
        speed = f"{self.tokens_per_s:.0f} tokens/s"
        return f"{speed} ({format_bytes(self.bytes_per_s)}/s of text)" if self.bytes_per_s else speed


class BucketStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """Records exchanged with one bucket since startup. `error` is None if the last sync with the bucket succeeded."""

    url: str
    num_uploaded: int
    num_downloaded: int
    error: str | None


class SealerContact(msgspec.Struct, frozen=True, kw_only=True):
    """What this node knows about one sealer. Its name is self-reported."""

    id: str
    name: str
    is_reachable: bool | None
    """Whether the last direct contact succeeded. None if there was none, which is normal in a large swarm."""
    silent_s: float | None
    """Seconds since its last message, manifest or update arrived. None if none has since this node started."""
    has_other_protocol: bool = False
    """Whether it is unreachable because it uses another minor version of spikemesh."""


class UnmetDecision(msgspec.Struct, frozen=True, kw_only=True):
    """A decision of the admin that has not had its full effect. Keys and ids are in hex.

    The values of `finding` are:
        reset_pending: The admin has signed a history reset of this `kind`, but no manifest on it has arrived.
        removal_lost: A reset of this `kind` has lost to a rival. `update` is the first that it removed and that counts.
        sealer_not_removed: The current reset was signed without knowing that the sealer `key` was banned or removed.
        sealed_after_ban: A sealer that did not know of a ban yet has sealed updates of `key`. `update` is the last.
    """

    finding: Literal["reset_pending", "removal_lost", "sealer_not_removed", "sealed_after_ban"]
    kind: str = ""
    key: str = ""
    update: str = ""


class SealingStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """How the run's sealers are doing, as far as this node has seen since it started."""

    contacts: tuple[SealerContact, ...] = ()
    """One entry for each sealer, in the order in which they act."""
    has_other_members: bool = False
    """Whether this node knows of a member that is not a sealer."""
    is_admin: bool = False
    """Whether this node has the admin key, with which its owner can name sealers and remove updates."""
    silent_s: float = 0.0
    """Seconds since the last sign of life of any sealer."""
    num_unanswered: int = 0
    """How often this node has since tried in vain to greet a sealer."""
    due_s: float = 0.0
    """For how long a seal has been due."""
    turns_s: float = 0.0
    """The time after which each sealer has had its turn to seal."""
    is_catching_up: bool = False
    """Whether this node is downloading a newer manifest."""
    budget_left_s: float | None = None
    """The estimated time until the disk budget is full, if nobody seals. None if the tail has not grown."""
    findings: tuple[UnmetDecision, ...] = ()
    reset_pending_s: float = 0.0
    """For how long this node has known of a higher history reset than that of its manifest."""
    wrong_sum_signer: str = ""
    """The key that has signed a model that is not the sum of its updates, if this node has found one."""
    unchecked_sum_signer: str = ""
    """The sealer whose sum this running node has recently had to take on trust, if it is a sealer or the admin's."""


class NodeStatistics(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a node at one moment.

    `sent_bytes` and `received_bytes` include protocol overhead, and the traffic from before the node last restarted.
    """

    time_s: float
    """When the statistics were taken, as Unix time."""
    id: str
    run_id: str
    name: str = ""
    """The node's display name."""
    run_name: str = ""
    """The run's display name."""
    is_public: bool = False
    """Whether anyone may join the run as a guest."""
    loss_unit: LossUnit = UNKNOWN_LOSS_UNIT
    """The unit in which to show the losses."""
    can_generate: bool = False
    """Whether spikemesh has the code to generate text with the run's model."""
    digest: str
    """Digest of the accumulator and the buffers. Nodes with equal digests have identical merged models."""
    set_digest: str
    """Digest (hash) of all of this node's records."""
    num_parameters: int
    num_records: int
    """The number of all updates, including those that the admin has removed. `num_updates` leaves those out."""
    num_updates: int
    num_aggregates: int = 0
    """How many of `num_updates` are aggregates."""
    num_aggregator_rounds: int = 0
    """The number of finished rounds of all aggregators. A round has an aggregate for each fragment of the model."""
    num_aggregated_updates: int = 0
    """The number of guests' updates in those rounds. All fragments of a guest's round count as one."""
    num_own_updates: int
    num_own_tokens: int = 0
    """This node's credit: the tokens of its updates that count, over the whole run."""
    num_tokens: int = 0
    """The run's progress: the merged tokens as their workers report them, without those of banned keys."""
    num_banned_tokens: int = 0
    """The tokens of banned keys, which are in the model but do not count toward the budget."""
    learning_rate: float | None = None
    """The current peak of the schedule."""
    changes: tuple[SettingsChange, ...] = ()
    hold: Notice | None = None
    """Why the node neither trains nor downloads updates, if it does not."""
    budget_tokens: int | None = None
    """The number of tokens at which training ends. None if the workers' own loops decide when to stop."""
    validation_curve: tuple[ValidationPoint, ...] = ()
    """The losses that sealers have signed, oldest first. All nodes with the same manifest have the same curve."""
    num_averaged: int = 0
    """The number of updates that count in part, because their branch of a partition is averaged with another."""
    num_waiting: int = 0
    """The number of updates from a partition that do not count until a sealer has averaged them with its own."""
    num_discarded: int = 0
    """The number of updates from a partition that could not be averaged, and do not count."""
    num_own_discarded: int = 0
    num_workers: int
    num_peers: int
    num_relayed: int = 0
    """The number of reachable peers whose connection goes through a relay."""
    peers: tuple[PeerStatistics, ...] = ()
    """The reachable peers, followed by those seen most recently."""
    workers: tuple[WorkerShare, ...] = ()
    """The workers with the most updates."""
    num_diverged: int
    """Number of peers that have the same records as this node but a different accumulator."""
    num_rejected: int
    """Number of invalid records and deltas that this node received."""
    sent_bytes: int
    received_bytes: int
    stored_bytes: int
    free_bytes: int | None = None
    """Free space on the disk that holds the node's folder."""
    peak_rss_bytes: int
    num_starts: int
    """Number of times that this node has been started."""
    role: Role = "follower"
    invite: str = ""
    """The name of this node's invite, if the node has the decision that created it."""
    num_decisions: int = 0
    """The number of decisions that the admin has signed."""
    num_sealed: int = 0
    """The length of the history."""
    sealers: tuple[str, ...] = ()
    """The keys of the nodes that seal, in the order in which they act. In a public run, they are the aggregators."""
    sealing: SealingStatistics = SealingStatistics()
    guest: GuestStatistics | None = None
    """None unless this node is a guest."""
    aggregator: AggregatorStatistics | None = None
    """None unless this node is an aggregator, and has the means to screen updates."""
    site_notices: tuple[Notice, ...] = ()
    """What currently fails in writing and publishing the run's site."""
    budget_bytes: int = 0
    """The disk budget for deltas."""
    unsealed_bytes: int = 0
    """The size of the deltas that cannot be deleted until they are sealed."""
    num_reversible: int = 0
    """How many of the newest updates still have their deltas here. A rollback from here reaches this far."""
    reversible_since_s: float | None = None
    """When the oldest of these updates was signed, as Unix time."""
    restore_point_numbers: tuple[int, ...] = ()
    """The numbers of the restore points in the node's folder."""
    damaged_restore_points: tuple[int, ...] = ()
    """The numbers of those that were damaged when the node last read them."""
    signers_missing_deltas: tuple[str, ...] = ()
    """The signers of updates that are not applied yet, because their deltas are unavailable."""
    retracted_updates: tuple[str, ...] = ()
    """This node's newest updates that the admin has retracted, each as its record id in hex."""
    buckets: tuple[BucketStatistics, ...] = ()
    worker: WorkerStatistics | None = None
    dataset: DatasetStatistics | None = None
    exit_in_s: float | None = None
    """Seconds until the node exits, if it has a time limit."""
    max_mbit: float = 0.0
    """The upload limit in Mbit/s, or 0 for no limit."""
    month_bytes: int = 0
    """The traffic with peers, buckets and datasets in the local calendar month of `time_s`, in both directions."""
    monthly_limit_bytes: int = 0
    """The value of `month_bytes` at which the node rests, or 0 for no limit."""
    unreachable_relay: str = ""
    """The name of this node's relays if it needs them and cannot reach any, or else ""."""
    uses_public_relays: bool = False

    @property
    def num_merged_tokens(self) -> int:
        """The number of tokens that the merged model was trained on, including those of banned keys."""
        return self.num_tokens + self.num_banned_tokens

    @property
    def progress(self) -> float:
        """The fraction of the budget that is spent, from 0 to 1. It is 0 if the run has no budget."""
        return 0.0 if self.budget_tokens is None else min(1.0, self.num_tokens / self.budget_tokens)

    @property
    def sealer_title(self) -> SealerTitle:
        """What this run's users call its sealers."""
        return get_sealer_title(is_public=self.is_public)

    @property
    def is_sealer(self) -> bool:
        """Whether this node signs manifests, as an aggregator does too."""
        return self.role in ("sealer", "aggregator")

    @property
    def is_about_to_average(self) -> bool:
        """Whether this node is a sealer whose next manifest may change the model, even if no update arrives."""
        return self.is_sealer and self.num_waiting > 0

    @property
    def num_trained_updates(self) -> int:
        """The number of updates in the model, if an aggregate counts as the guests' updates in it."""
        return self.num_updates - self.num_aggregates + self.num_aggregated_updates

    @property
    def num_removed(self) -> int:
        """The number of updates that the admin has retracted or rolled back."""
        return self.num_records - self.num_updates

    def format_records(self, count: int) -> str:
        """Describe a number of records. With aggregates, that is not the number of updates that users see elsewhere."""
        return format_count(count, "record" if self.num_aggregates else "update")


def read_statistics(folder: Path) -> NodeStatistics | None:
    """Return the statistics last saved in `folder`, or None if the file is missing or invalid."""
    path = folder / STATUS_NAME
    with os_errors("reading", path), contextlib.suppress(FileNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(read_file(path), type=NodeStatistics)
    return None


def write_statistics(folder: Path, statistics: NodeStatistics) -> None:
    """Replace `status.json`. The event loop calls this twice a second, so it must not wait for a busy disk."""
    text = msgspec.json.format(encode_json(statistics))
    write_file_atomic(folder / STATUS_NAME, text, fsync=False)
