"""The schema of the demo's `report.json`, and the targets that a demo run is checked against.

The demo trains a model with several *volunteers* (peer-to-peer nodes) and compares it with two baselines. The
*single-worker* baseline is one volunteer that trains alone, for as many steps as a volunteer in the demo. The
*centralized* baseline is one process with four times a volunteer's batch size. Losses are stored in nats per byte and
shown in bits per byte (bpb).

The *merged* model is the one that the volunteers train together. After each round, a volunteer publishes a
*contribution*, which consists of an encoded weight update (a *delta*) and a small signed *record* of that update.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import msgspec

from spikemesh.node.statistics import NodeStatistics
from spikemesh.run.hardware import Hardware
from spikemesh.units import nats_to_bits

MAX_MERGED_LOSS_NATS = 2.0
MIN_GAIN_NATS = 0.08
MIN_GAP_CLOSED = 0.60
MAX_WIRE_BYTES = 0.24
MAX_TRANSPORT_BYTES = 0.40
MAX_RSS_BYTES = 1.5e9
MAX_TRAIN_S = 360.0


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """One volunteer's totals for the whole demo, including any restarts. Traffic includes all protocol overhead.

    Attributes:
        digest: The hash of the sum of all updates that the volunteer has merged. Equal digests mean identical models.
        num_contributions: The number of updates that the volunteer published.
        num_tokens: The number of tokens that it trained on.
        num_deltas_fetched: The number of updates that it downloaded from others.
        killed: Whether the demo killed and restarted it.
        late: Whether it joined after training had begun.
        started_from_snapshot: Whether it began by downloading a *snapshot*, a peer's sum of all updates so far.
    """

    name: str
    id: str
    digest: str
    num_contributions: int
    num_tokens: int
    tokens_per_s: float
    sent_bytes: int
    received_bytes: int
    num_deltas_fetched: int
    peak_rss_bytes: int
    num_starts: int
    killed: bool
    late: bool
    started_from_snapshot: bool


class LossReport(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out losses of the merged model, the two baselines and two n-gram models.

    `gap_closed` shows where the merged model lies between the baselines: 0 is as good as single-worker, 1 is as good as
    centralized, and more than 1 is better than both. It is (single-worker - merged) / (single-worker - centralized).
    The value is meaningful only after full training, so it is None if the demo was shortened for a slow machine.
    """

    merged_nats: float
    single_worker_nats: float
    centralized_nats: float
    gap_closed: float | None
    unigram_nats: float | None = None
    bigram_nats: float | None = None

    @property
    def gain_nats(self) -> float:
        """How much lower the merged model's loss is than the single-worker baseline's."""
        return self.single_worker_nats - self.merged_nats


class WireReport(msgspec.Struct, frozen=True, kw_only=True):
    """The network cost of the run.

    Attributes:
        bytes_per_parameter: The size of an encoded update and its signed record, per trainable parameter.
        transport_bytes_per_parameter: Like `bytes_per_parameter`, but measured on the network, with all protocol
            overhead. It is `total_bytes` / (number of update downloads * number of trainable parameters).
        total_bytes: The bytes received by all volunteers together.
    """

    bytes_per_parameter: float
    transport_bytes_per_parameter: float
    num_contributions: int
    total_bytes: int
    fp32_bytes_per_parameter: float = 4.0


class RunLength(msgspec.Struct, frozen=True, kw_only=True):
    """How many rounds the demo trains. On a slow machine, the demo trains fewer rounds to save time.

    Attributes:
        step_s: The measured time of one training step on one core.
        num_rounds: The number of rounds that the demo trains.
        full_rounds: The number of rounds that it would train on a fast enough machine.
        expected_s: The estimated duration of `num_rounds`, including the baselines.
        full_s: The estimated duration of `full_rounds`, including the baselines.
    """

    step_s: float
    num_rounds: int
    full_rounds: int
    expected_s: float
    full_s: float

    @property
    def shortened(self) -> bool:
        return self.num_rounds < self.full_rounds


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """An entry in the demo's timeline, `t_s` seconds after the volunteers were started."""

    t_s: float
    text: str


class HistoryNode(msgspec.Struct, frozen=True, kw_only=True):
    """One volunteer's state at one moment.

    `num_contributions` counts all contributions that the volunteer holds, both its own and those of other volunteers.
    `loss_nats` is a running mean of its training loss.
    """

    name: str
    state: str
    round: int = 0
    loss_nats: float | None = None
    num_contributions: int = 0
    num_deltas_fetched: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    tokens_per_s: float = 0.0
    spike_rate: float | None = None

    @classmethod
    def from_statistics(cls, name: str, stats: NodeStatistics | None) -> HistoryNode:
        """Summarize a volunteer's statistics. `stats` is None if the volunteer is not running."""
        if stats is None:
            return cls(name=name, state="down")
        training = stats.volunteer
        return cls(
            name=name,
            state=training.state if training else "gossip",
            round=training.round if training else 0,
            loss_nats=training.loss_nats if training else None,
            num_contributions=stats.num_contributions,
            num_deltas_fetched=stats.num_deltas_fetched,
            sent_bytes=stats.sent_bytes,
            received_bytes=stats.received_bytes,
            tokens_per_s=training.tokens_per_s if training else 0.0,
            spike_rate=training.spike_rate if training else None,
        )


class HistoryPoint(msgspec.Struct, frozen=True, kw_only=True):
    """The state of all volunteers, `t_s` seconds after they were started."""

    t_s: float
    nodes: Sequence[HistoryNode]


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `report.json`.

    Attributes:
        spikemesh: The package version.
        num_weights: The dense weight count, which includes the weights that are always 0.
        density: The fraction of the entries of the sparse weight matrices that are trainable. The others are always 0.
        spike_rate: Spikes per neuron per token, by layer.
        train_seconds: All training time, including the baselines.
        swarm_seconds: The time from starting the volunteers until the demo stopped them, including their startup.
        baseline_seconds: The time taken by both baselines.
        wall_seconds: The duration of the whole demo.
        peak_rss_bytes: The highest peak memory of any volunteer.
        sample: Text generated by the merged model.
    """

    spikemesh: str
    command: str
    date: str
    hardware: Hardware
    seed: int
    run_id: str
    num_weights: int
    num_parameters: int
    num_rounds: int
    inner_steps: int
    nodes: Sequence[NodeReport]
    loss: LossReport
    wire: WireReport
    density: float
    density_per_tensor: dict[str, float]
    spike_rate: dict[str, float]
    train_seconds: float
    swarm_seconds: float
    baseline_seconds: float
    wall_seconds: float
    peak_rss_bytes: int
    sample: str
    events: Sequence[Event] = []
    history: Sequence[HistoryPoint] = []
    length: RunLength | None = None

    @property
    def shortened(self) -> bool:
        """Whether the demo trained fewer rounds because the machine is slow. Such a run has no loss or time targets."""
        return self.length is not None and self.length.shortened


DIGESTS = "distinct digests at the end"
MERGED = "held-out loss of the merged model"
GAIN = "gain over the single-worker baseline"
GAP = "gap closed between the two baselines"
ENCODED = "bytes per parameter in each contribution"
TRANSPORT = "bytes per parameter for each download, with network overhead"
MEMORY = "peak memory of one volunteer"
TIME = "training time, baselines included"


class Check(msgspec.Struct, frozen=True, kw_only=True):
    """A measured value compared with its target. `comparison` is "at most", "at least" or "below".

    A check that is not required is shown as optional, and `meets_targets` ignores it.
    """

    name: str
    value: float
    comparison: str
    target: float
    unit: str
    holds: bool
    is_required: bool = True


def run_checks(report: Report) -> list[Check]:
    """Check a report against all targets, in display order. A shortened run skips the loss and time targets."""
    wire, num_digests = report.wire, len({node.digest for node in report.nodes})
    return [
        msgspec.structs.replace(_make_check(DIGESTS, num_digests, "at most", 1, ""), holds=num_digests == 1),
        *([] if report.shortened else _check_quality(report.loss)),
        _make_check(ENCODED, wire.bytes_per_parameter, "at most", MAX_WIRE_BYTES, "bytes", is_required=False),
        _make_check(TRANSPORT, wire.transport_bytes_per_parameter, "at most", MAX_TRANSPORT_BYTES, "bytes"),
        _make_check(MEMORY, report.peak_rss_bytes, "at most", MAX_RSS_BYTES, "bytes"),
        *([] if report.shortened else [_make_check(TIME, report.train_seconds, "at most", MAX_TRAIN_S, "s")]),
    ]


def _check_quality(loss: LossReport) -> list[Check]:
    gap_closed = math.nan if loss.gap_closed is None else loss.gap_closed
    return [
        _make_check(MERGED, nats_to_bits(loss.merged_nats), "below", nats_to_bits(MAX_MERGED_LOSS_NATS), "bpb"),
        _make_check(GAIN, nats_to_bits(loss.gain_nats), "at least", nats_to_bits(MIN_GAIN_NATS), "bpb"),
        _make_check(GAP, gap_closed, "at least", MIN_GAP_CLOSED, "fraction"),
    ]


def meets_targets(report: Report) -> bool:
    """Return whether all required checks hold."""
    return all(check.holds for check in run_checks(report) if check.is_required)


def _make_check(
    name: str, value: float, comparison: str, target: float, unit: str, *, is_required: bool = True
) -> Check:
    holds = {"at most": value <= target, "at least": value >= target, "below": value < target}[comparison]
    return Check(
        name=name, value=value, comparison=comparison, target=target, unit=unit, holds=holds, is_required=is_required
    )


def assign_group_letters(digests: Mapping[str, str]) -> dict[str, str]:
    """Give each volunteer a letter, so that volunteers with identical models have the same letter.

    `digests` maps each volunteer's name to the hash of its model. The most common hash gets A, the next B, and so on.
    """
    values = list(digests.values())
    ordered = sorted(set(values), key=lambda digest: (-values.count(digest), digest))
    return {name: _to_letter(ordered.index(digest)) for name, digest in digests.items()}


def _to_letter(index: int) -> str:
    return chr(ord("A") + index) if index < 26 else f"#{index}"
