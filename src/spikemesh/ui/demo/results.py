"""Evaluate a finished demo from the workers' folders, and describe its results.

The demo has five workers, and the first one, the *founder*, created the run. A *digest* is a hash of a worker's merged
weights. Once all digests are equal, the founder's folder stands for all of them.

`runner` calls `evaluate_demo`, fills in `wall_s` and `baselines`, and saves the `Results` as `report.json`.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from spikemesh.errors import SpikemeshError
from spikemesh.lm.data import Corpus
from spikemesh.lm.train import bigram_loss, held_out_loss
from spikemesh.models.generation import load_generator
from spikemesh.models.loading import SavedModel
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.ui.demo.baselines import Baselines
from spikemesh.ui.demo.swarm import FOUNDER, KILLED, LATE, NAMES
from spikemesh.ui.display.formatting import format_bpb, format_compact, format_percent
from spikemesh.utils.progress import SILENT, Progress
from spikemesh.utils.units import format_bytes, format_duration

SAMPLE_PROMPT = b"def "
SAMPLE_BYTES = 200
SAMPLE_TEMPERATURE = 0.6
FP32_BYTES = 4


class WorkerResult(msgspec.Struct, frozen=True, kw_only=True):
    """One worker's final state. Of its `num_rounds` rounds, `num_updates` are in the merged model.

    `num_tokens` and `num_bytes` measure the text of those updates.
    """

    name: str
    role: str
    digest: str
    num_rounds: int
    num_updates: int
    num_tokens: int
    num_bytes: int
    num_starts: int
    peak_rss_bytes: int


class Results(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of `report.json`. Losses are measured on held-out text, in nats per byte.

    Attributes:
        num_parameters: The number of trainable parameters.
        density: The fraction of the entries of the sparse weight matrices that are trainable.
        bigram_loss_nats: For comparison, the loss of a model that sees only the previous byte.
        encoded_bytes_per_parameter: The mean size of an update (delta and signed record), divided by `num_parameters`.
        transport_bytes_per_parameter: The same for the bytes received per downloaded update, with protocol overhead.
        wall_s: The demo's running time, without the baselines. `evaluate_demo` leaves it at 0.
        baselines: The losses of two models that train without a swarm. None unless the demo was run with `--compare`.
    """

    seed: int
    num_updates: int
    num_parameters: int
    density: float
    workers: list[WorkerResult]
    loss_nats: float
    bigram_loss_nats: float
    encoded_bytes_per_parameter: float
    transport_bytes_per_parameter: float
    sample: str
    wall_s: float = 0.0
    baselines: Baselines | None = None


def evaluate_demo(folder: Path, corpus: Corpus, *, seed: int, progress: Progress = SILENT) -> Results:
    """Evaluate the merged model of the demo in `folder`, whose workers have finished and stopped.

    Raises:
        SpikemeshError: If the workers do not all have the same digest.
    """
    nodes = {name: node for name in NAMES if (node := RunFolder(folder / name).read_statistics())}
    if len(nodes) < len(NAMES) or len({node.digest for node in nodes.values()}) > 1:
        raise SpikemeshError(f"the workers did not all stop with the same digest. See the logs in {folder}.")
    record_set = read_records(folder / FOUNDER)
    records = list(record_set)
    credit = {name: record_set.count_credit(bytes.fromhex(node.id)) for name, node in nodes.items()}
    update_bytes = sum(len(record.wire) + record.body.delta_bytes for record in records) / len(records)
    download_bytes = sum(n.received_bytes for n in nodes.values()) / sum(n.num_deltas_fetched for n in nodes.values())
    model = SavedModel(folder / FOUNDER)
    num_parameters = nodes[FOUNDER].num_parameters
    progress.begin("generating a sample", 0)
    on_cpu = model.load_on_cpu()
    sample = bytes(
        load_generator(model).sample(SAMPLE_PROMPT, num_bytes=SAMPLE_BYTES, temperature=SAMPLE_TEMPERATURE, seed=seed)
    )
    return Results(
        seed=seed,
        num_updates=sum(own.num_updates for own in credit.values()),
        num_parameters=num_parameters,
        density=model.family.config.layout.density,
        workers=[
            WorkerResult(
                name=name,
                role=node.role,
                digest=node.digest,
                num_rounds=0 if node.worker is None else node.worker.round,
                num_updates=credit[name].num_updates,
                num_tokens=credit[name].num_tokens,
                num_bytes=_estimate_bytes(node, credit[name].num_tokens),
                num_starts=node.num_starts,
                peak_rss_bytes=node.peak_rss_bytes,
            )
            for name, node in nodes.items()
        ],
        loss_nats=held_out_loss(on_cpu, corpus.held_out_text, progress),
        bigram_loss_nats=bigram_loss(corpus.train_text, corpus.held_out_text),
        encoded_bytes_per_parameter=update_bytes / num_parameters,
        transport_bytes_per_parameter=download_bytes / num_parameters,
        sample=(SAMPLE_PROMPT + sample).decode(errors="replace"),
    )


def _estimate_bytes(node: NodeStatistics, num_tokens: int) -> int:
    """Convert some of a worker's tokens to bytes, at the mean size of all its tokens. Updates record only tokens."""
    dataset = node.dataset
    if dataset is None or dataset.num_tokens == 0:
        return 0
    return round(num_tokens * dataset.num_trained_bytes / dataset.num_tokens)


def _describe_text(num_tokens: int, num_bytes: int) -> str:
    return f"{format_compact(num_tokens)} tokens ({format_bytes(num_bytes)} of text)"


def _describe_guest(guest: WorkerResult, num_run_tokens: int) -> str:
    share = format_percent(guest.num_tokens / num_run_tokens, 0)
    return (
        f"{guest.name} had only the public ticket; {guest.num_updates} of its {guest.num_rounds} updates passed "
        f"screening and count ({share} of all tokens)"
    )


def describe_results(results: Results) -> list[tuple[str, str]]:
    """Return (label, text) rows for the terminal and the HTML report."""
    num_tokens = sum(worker.num_tokens for worker in results.workers)
    num_bytes = sum(worker.num_bytes for worker in results.workers)
    digest = results.workers[0].digest[:12]
    encoded = results.encoded_bytes_per_parameter
    loss = format_bpb(results.loss_nats)
    bigram = format_bpb(results.bigram_loss_nats)
    rows = [
        ("Model", f"{results.num_parameters:,} trainable parameters"),
        ("Training", f"{results.num_updates} updates, {_describe_text(num_tokens, num_bytes)}"),
        ("Wall time", format_duration(results.wall_s)),
        *(("Guest", _describe_guest(worker, num_tokens)) for worker in results.workers if worker.role == "guest"),
        ("Churn", f"{KILLED} was killed and restarted, and {LATE} joined late"),
        ("Agreement", f"all {len(results.workers)} workers have the same weights (digest {digest})"),
        ("Update size", f"{encoded:.2f} bytes per parameter, {FP32_BYTES / encoded:.0f} times smaller than fp32"),
        ("Held-out loss", f"{loss} bits per byte (bpb); a bigram model has {bigram}"),
    ]
    if results.baselines is None:
        return rows

    single = results.baselines.single_worker
    centralized = results.baselines.centralized
    for label, baseline, setup in (
        ("Single worker", single, "alone"),
        ("Centralized", centralized, "with four times the batch size"),
    ):
        text = _describe_text(baseline.num_tokens, baseline.num_bytes)
        rows.append((label, f"{format_bpb(baseline.loss_nats)} bpb on {text}, {setup}"))
    gap_nats = single.loss_nats - centralized.loss_nats
    if gap_nats > 0:
        closed = format_percent((single.loss_nats - results.loss_nats) / gap_nats, 0)
        rows.append(("Gap closed", f"{closed} of the way from the single worker to centralized"))
    return rows
