"""The numbers that a node exports to Prometheus and to its loggers, named by the Prometheus conventions."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from spikemesh.run.monitor import health
from spikemesh.run.monitor.statistics import NodeStatistics


class Metric(NamedTuple):
    """One number. A name that ends in `_total` is a counter, and any other is a gauge."""

    name: str
    value: float
    help: str


def list_metrics(stats: NodeStatistics) -> list[Metric]:
    """Return the metrics that are known. A node that does not train has no loss, for example."""
    return [Metric(name, value, text) for name, value, text in _iter_metrics(stats) if value is not None]


def _iter_metrics(stats: NodeStatistics) -> Iterator[tuple[str, float | None, str]]:
    yield "merged_updates", stats.num_trained_updates, "Updates in the merged model."
    yield "merged_own_updates", stats.num_own_updates, "Updates in the merged model that this node trained."
    yield "merged_tokens", stats.num_merged_tokens, "Tokens that the workers of the merged updates report."
    yield "run_progress_tokens", stats.num_tokens, "Merged tokens without those of banned keys."
    yield "run_budget_tokens", stats.budget_tokens, "Progress in tokens at which training ends."
    yield "merged_workers", stats.num_workers, "Nodes with an update in the merged model."
    yield "peers_reachable", stats.num_peers, "Peers that this node can reach."
    yield "peers_diverged", stats.num_diverged, "Peers with the same updates as this node but other weights."
    yield "buckets_unreachable", sum(bool(b.error) for b in stats.buckets), "Buckets whose last sync failed."
    yield "rejected_records_total", stats.num_rejected, "Invalid records and deltas received."
    yield "network_sent_bytes_total", stats.sent_bytes, "Bytes sent to peers."
    yield "network_received_bytes_total", stats.received_bytes, "Bytes received from peers."
    yield "network_month_bytes", stats.month_bytes, "Traffic with peers, buckets and datasets in this calendar month."
    yield "network_monthly_limit_bytes", stats.monthly_limit_bytes or None, "Traffic per month at which the node rests."
    yield "disk_stored_bytes", stats.stored_bytes, "Size of the stored updates and weights."
    yield "disk_unsealed_bytes", stats.unsealed_bytes, "Size of the updates that are not sealed yet."
    yield "disk_budget_bytes", stats.budget_bytes, "Limit for the unsealed updates, at which training pauses."
    yield "disk_budget_left_seconds", stats.sealing.budget_left_s, "Estimated time until that limit, if nobody seals."
    yield "disk_free_bytes", stats.free_bytes, "Free space on the disk of the node's folder."
    yield "memory_peak_bytes", stats.peak_rss_bytes, "Peak resident memory."
    yield "starts_total", stats.num_starts, "Times that the node has started."
    yield from _iter_sealing_metrics(stats)
    if stats.aggregator is not None:
        yield "guests_used_ratio", stats.aggregator.used_share, "Share of the guests' recent tokens that were used."
    if stats.validation_curve:
        point = stats.validation_curve[-1]
        yield "loss_validation_bits_per_byte", point.bits_per_byte, "The latest signed validation loss."
        yield "validation_tokens", point.num_tokens, "Tokens that the model with that loss had been trained on."
    worker = stats.worker
    if worker is None:
        return
    yield "train_active", int(worker.state == "training"), "1 while training, and 0 while paused or finished."
    yield "train_rounds", worker.round, "Rounds that this node has completed."
    yield "train_tokens_per_second", worker.tokens_per_s, "Training speed."
    if worker.bytes_per_s:
        yield "train_text_bytes_per_second", worker.bytes_per_s, "Training speed in bytes of text."
    for name, value in worker.metrics.items():
        yield f"train_{name}", value, "A metric that the latest training step has reported."
    yield "train_unpublished_updates_total", worker.num_unpublished, "Own updates that were withheld or refused."
    if worker.state == "paused":  # The model keeps changing, but its loss is not measured.
        return
    unit = "".join(f"_{word}" for word in stats.loss_unit.name.split())
    scale = stats.loss_unit.scale
    loss = worker.loss
    held_out = worker.held_out_loss
    yield f"loss_train{unit}", loss and loss * scale, "Moving average of this node's training loss."
    yield f"loss_held_out{unit}", held_out and held_out * scale, "The merged model's loss on one held-out batch."


def _iter_sealing_metrics(stats: NodeStatistics) -> Iterator[tuple[str, float, str]]:
    sealing = stats.sealing
    is_stalled = health.find_missing_seal(stats) is not None
    yield "sealing_nodes", len(sealing.contacts), "Nodes that may seal."
    yield "sealing_silent_seconds", sealing.silent_s, "Time since the last sign of life of any node that may seal."
    yield "sealing_stalled", int(is_stalled), "1 if no node that may seal is reachable, or a seal is long overdue."
    yield "sealing_findings", len(health.list_findings(stats)), "Decisions of the admin that lack their full effect."
    yield "sealing_wrong_sum", int(bool(sealing.wrong_sum_signer)), "1 if the model is not the sum of its updates."
