"""Evaluate a finished demo from the files in the volunteers' folders, and write its report.

The merged model is the one that the volunteers trained together. A contribution is one volunteer's published weight
update from one round. A contribution consists of a small signed record and the encoded update, called the delta.
"""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh import __version__
from spikemesh.codec import compute_run_id
from spikemesh.demo.baselines import Baselines
from spikemesh.demo.state import DemoState
from spikemesh.errors import SpikemeshError
from spikemesh.node import NodeStatistics
from spikemesh.progress import SILENT, Progress
from spikemesh.report.report import write_report
from spikemesh.report.schema import LossReport, NodeReport, Report, RunLength, WireReport
from spikemesh.run.folder import RunFolder
from spikemesh.run.hardware import detect_hardware
from spikemesh.run.merged_weights import read_records
from spikemesh.run.model_file import load_model_file

if TYPE_CHECKING:
    from spikemesh.models import SpikingLM
    from spikemesh.train import Corpus

SAMPLE_PROMPT = b"def "
SAMPLE_BYTES = 400
SAMPLE_TEMPERATURE = 0.6
SPIKE_RATE_SEQUENCES = 16


def make_report(
    demo_folder: Path,
    state: DemoState,
    nodes: Sequence[NodeReport],
    folder: RunFolder,
    baselines: Baselines,
    data: Path | None,
    progress: Progress = SILENT,
) -> Report:
    """Evaluate the merged model of the node in `folder`, and write `report.json` and `report.html` to `demo_folder`."""
    from spikemesh.inference import generate
    from spikemesh.models import compute_weight_densities
    from spikemesh.train import Corpus, TrainConfig

    genesis = folder.read_genesis()
    train_config, corpus = TrainConfig.from_dict(genesis.train), Corpus.load(data)
    model = load_model_file(folder.path)
    densities = compute_weight_densities(model)
    progress.begin("generating a sample", 0)
    sample = generate(model, SAMPLE_PROMPT, num_bytes=SAMPLE_BYTES, temperature=SAMPLE_TEMPERATURE, seed=state.seed)
    swarm_train_seconds = (state.train_end_s or 0.0) - (state.train_start_s or 0.0)
    report = Report(
        spikemesh=__version__,
        command=state.command,
        date=datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        hardware=detect_hardware(),
        seed=state.seed,
        run_id=compute_run_id(genesis).hex(),
        num_weights=model.graph.num_weights,
        num_parameters=genesis.num_coordinates,
        num_rounds=train_config.num_rounds,
        inner_steps=train_config.inner_steps,
        nodes=nodes,
        loss=_measure_losses(model, corpus, baselines, state.length, progress),
        wire=_measure_traffic(folder, genesis.num_coordinates, nodes),
        density=densities.pop("total"),
        density_per_tensor=densities,
        spike_rate=_measure_spike_rates(model, corpus, train_config.seq_len),
        train_seconds=swarm_train_seconds + baselines.seconds,
        swarm_seconds=state.swarm_seconds,
        baseline_seconds=baselines.seconds,
        wall_seconds=state.swarm_seconds + baselines.seconds,
        peak_rss_bytes=max(node.peak_rss_bytes for node in nodes),
        sample=(SAMPLE_PROMPT + sample).decode(errors="replace"),
        events=state.events,
        history=state.history,
        length=state.length,
    )
    write_report(demo_folder, report)
    return report


def make_node_report(name: str, statistics: NodeStatistics | None, *, killed: bool, late: bool) -> NodeReport:
    """Build one volunteer's row of the report from its final statistics.

    `killed` marks the volunteer that the demo killed and restarted. `late` marks the one that joined partway through.
    """
    if statistics is None or statistics.volunteer is None:
        raise SpikemeshError(f"{name} saved no statistics, so the report cannot be written. Run the demo again.")
    return NodeReport(
        name=name,
        id=statistics.id,
        digest=statistics.digest,
        num_contributions=statistics.num_own_contributions,
        num_tokens=statistics.volunteer.num_tokens,
        tokens_per_s=statistics.volunteer.tokens_per_s,
        sent_bytes=statistics.sent_bytes,
        received_bytes=statistics.received_bytes,
        num_deltas_fetched=statistics.num_deltas_fetched,
        peak_rss_bytes=statistics.peak_rss_bytes,
        num_starts=statistics.num_starts,
        killed=killed,
        late=late,
        started_from_snapshot=statistics.started_from_snapshot,
    )


def _measure_losses(
    model: SpikingLM, corpus: Corpus, baselines: Baselines, length: RunLength | None, progress: Progress
) -> LossReport:
    from spikemesh.train import bigram_loss, held_out_loss, unigram_loss

    merged, single_worker, centralized = (
        held_out_loss(model, corpus, progress),
        baselines.single_worker.loss_nats,
        baselines.centralized.loss_nats,
    )
    return LossReport(
        merged_nats=merged,
        single_worker_nats=single_worker,
        centralized_nats=centralized,
        gap_closed=None if length and length.shortened else (single_worker - merged) / (single_worker - centralized),
        unigram_nats=unigram_loss(corpus),
        bigram_nats=bigram_loss(corpus),
    )


def _measure_spike_rates(model: SpikingLM, corpus: Corpus, seq_len: int) -> dict[str, float]:
    """Return the spike rate of each layer of neurons on the held-out text."""
    import torch

    from spikemesh.models import measure_spike_rates
    from spikemesh.train import take_eval_sequences

    sequences = take_eval_sequences(corpus.held_out_text, num_bytes=SPIKE_RATE_SEQUENCES * seq_len, seq_len=seq_len)
    return measure_spike_rates(model, torch.from_numpy(sequences[:, :-1]))


def _measure_traffic(folder: RunFolder, num_coordinates: int, nodes: Sequence[NodeReport]) -> WireReport:
    """Measure the encoded contribution sizes in one node's store, and the traffic that all nodes received."""
    sizes = [len(record.wire) + record.body.delta_bytes for record in read_records(folder.path)]
    received = sum(node.received_bytes for node in nodes)
    fetched = sum(node.num_deltas_fetched for node in nodes)
    return WireReport(
        bytes_per_parameter=sum(sizes) / len(sizes) / num_coordinates,
        transport_bytes_per_parameter=received / fetched / num_coordinates,
        num_contributions=len(sizes),
        total_bytes=received,
    )
