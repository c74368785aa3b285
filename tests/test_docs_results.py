"""The figures in docs/benchmarks/index.md and docs/claims.md are those of the committed results in benchmarks/results.

A pattern `FILE:NAME` selects result lines. Braces expand as in a shell, so `seed{0,1}` selects two lines.
"""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from benchmarks.model.quality_parts import byte_model
from spikemesh.swarm.sync.gossip import GossipConfig

ROOT = Path(__file__).parent.parent
PAGE = (ROOT / "docs" / "benchmarks" / "index.md").read_text()
CLAIMS = (ROOT / "docs" / "claims.md").read_text()
TABLE_ROWS = [line[2:-1].split("| ") for line in PAGE.splitlines() if line.startswith("| ")]
CELLS = {label.strip(): [cell.strip() for cell in cells] for label, *cells in TABLE_ROWS}
DOCUMENTS = {path.stem: json.loads(path.read_text()) for path in (ROOT / "benchmarks" / "results").glob("*.json")}
LINES = {f"{stem}:{line['name']}": line for stem, document in DOCUMENTS.items() for line in document["results"]}

DEMO = "swarm_quality:seed0"
MERGE = "merge_checkpoints.avx2:side.{400MB,3GB}"
LARGE_MERGE = "merge_checkpoints.avx2:shape"
COMPRESSION = "swarm_scaling.compression:nano"
METHODS = (
    "{diloco.4x96.lr0.8_momentum0.6,"
    "swarm.4x96.top1_4,swarm.4x96.top1_16,swarm.4x96.top1_64,sparseloco.4x96.top1_64.lr2.5}"
)
LABEL_SKEW = "different_data.label_skew:{letters,curves}.workers{2,3}"
APART = "{1,4,12}_rounds"
FROM_START = "partitions.long:1+1.from_start.{4,12,16,17,48}_rounds"
SECTORS = "gpu_step.step:{1b,10b}.sectors"
SOAK = "soak.seed{1,2}"

# Each table row's label, with the pattern and format of its cells. One further cell, if present, is the target.
ROWS = {
    "Loss of 16 guests over that of as many members": ("public_run.guests:loss_ratio", ".3f"),
    "The same with 64": ("public_run.many_guests:loss_ratio", ".3f"),
    "16 guests, and 16 keys that send noise": ("public_run.attacks:noise.loss_ratio", ".3f"),
    "… reversed updates": ("public_run.attacks:reversed.loss_ratio", ".3f"),
    "… scaled-up updates": ("public_run.attacks:scaled.loss_ratio", ".3f"),
    "… scaled-down updates": ("public_run.attacks:shrunk.loss_ratio", ".3f"),
    "… replays": ("public_run.attacks:replays.loss_ratio", ".3f"),
    "… copies of a guest's update": ("public_run.attacks:worker_copies.loss_ratio", ".3f"),
    "… copies of the last pool": ("public_run.attacks:pool_copies.loss_ratio", ".3f"),
    "… updates trained on junk": ("public_run.attacks:junk.loss_ratio", ".3f"),
    "… good updates, then reversed ones": ("public_run.attacks:turncoats.loss_ratio", ".3f"),
    "Used updates of 64 honest guests (%)": ("public_run.many_guests:used", ".1f"),
    "The same in the last quarter (%)": ("public_run.many_guests:used_in_last_quarter", ".1f"),
    "Used updates of established guests in a flood (%)": ("public_run.flood:established.used", ".1%"),
    "Largest download of 200 guests of `10b` (GB per day)": ("public_run.relaying:guests200.largest_download", ".1f"),
    "Their largest upload (GB per day)": ("public_run.relaying:guests200.largest_upload", ".1f"),
    "Estimated share of a T4 sealer's time (%)": ("public_run.sealer:sealer.time_share", ".0f"),
    "Its main memory (GB)": ("public_run.sealer:sealer.memory", ".1f"),
    "Digests of real processes after a sealer is killed": ("public_run.processes:digests", ".0f"),
    "Size of fp32 / size of an update": (f"{COMPRESSION}.{METHODS}.compression", ".0f"),
    "Loss (bpb)": (f"{COMPRESSION}.{METHODS}", "bpb"),
    "With the estimated delays of a T4": ("swarm_scaling.background:background.top1_{4,64}.cost", "bpb"),
    "If publishing takes twice as long": ("swarm_scaling.background:late.top1_{4,64}.cost", "bpb"),
    "Loss of the merged model (bpb)": (f"{DEMO}.loss.merged", "bpb"),
    "Loss of a single worker (bpb)": (f"{DEMO}.loss.single_worker", "bpb"),
    "Loss of centralized training (bpb)": (f"{DEMO}.loss.centralized", "bpb"),
    "Gap closed (%)": (f"{DEMO}.gap_closed", "%"),
    "Distinct model digests among five nodes": (f"{DEMO}.different_digests", ".0f"),
    "Peak memory of a worker (MB)": (f"{DEMO}.peak_rss", "MB"),
    "One worker on each side": (f"partitions.matrix:1+1.{APART}.gossip.sealer_on_both.excess", "bpb"),
    "Two workers on each side": (f"partitions.matrix:2+2.{APART}.gossip.sealer_on_both.excess", "bpb"),
    "Three workers and one": (f"partitions.matrix:3+1.{APART}.gossip.sealer_on_both.excess", "bpb"),
    "Loss above the better side's": (f"{FROM_START}.gossip.sealer_on_both.excess", "bpb"),
    "Loss if both sides were always averaged": (f"{FROM_START}.mean", "bpb"),
    "Loss if both sides were added": (f"{FROM_START}.sum", "bpb"),
    "Wall time of the default demo (s)": (f"{DEMO}.wall_seconds", ".0f"),
    "Synchronous federated averaging": (f"{LABEL_SKEW}.federated", ".1%"),
    "`attach` with one worker three times slower": (f"{LABEL_SKEW}.slow", ".1%"),
    "Federated averaging": ("different_data.digits:rounds{10,50}.federated", ".1%"),
    "`attach` at equal speeds": ("different_data.digits:rounds{10,50}.equal", ".1%"),
    "`attach` with one worker five times slower": ("different_data.digits:rounds{10,50}.slow", ".1%"),
    "One kind of text each, emulated": ("different_data.text:split.excess", ".1%"),
    "The same with one worker three times slower": ("different_data.text:slow.excess", ".1%"),
    "That run with real processes": ("different_data.text:slow.processes.excess", ".1%"),
    "Three workers on mixed shards": ("different_data.text:mixed.cost", "bpb"),
    "Four workers at top 1/4": ("different_data.same_data:workers4.cost", "bpb"),
    "Sixteen workers at top 1/64, which get no floor": ("different_data.same_data:workers16.cost", "bpb"),
    "Memory traffic (GB)": ("gpu_step.step:{1b.fused,1b.plain,gpt2}.traffic", "GB"),
    "Kernel launches": ("gpu_step.step:{1b.fused,1b.plain,gpt2}.launches", ",.0f"),
    "Times that the host waits": ("gpu_step.step:{1b.fused,1b.plain,gpt2}.synchronizations", ".0f"),
    "Estimated memory on a T4 (GB)": ("gpu_step.step:{1b.fused,1b.plain,gpt2}.memory.estimate", "GB"),
    "Estimated speed on a T4 (tokens/s)": ("gpu_step.step:{1b.fused,1b.plain,gpt2}.speed", ",.0f"),
    "Bytes in touched sectors / needed bytes, in the copy head's votes": (f"{SECTORS}.copy_head.sum_votes", ".2f"),
    "The same in the worst other kernel": (f"{SECTORS}.without_votes", ".2f"),
    "Instructions of the fast weights per token and head": ("gpu_step.step:{1b,10b}.fast_weights.instructions", ",.0f"),
    "The same in text of the books (bytes/s)": ("gpu_step.step:{1b.fused,1b.plain,gpt2}.speed.books", ",.0f"),
    "Test loss of [`storybook`](../reference/storybook.md) (bpb)": ("edge.shipped:loss", "bpb"),
    "Its speed (bytes/s)": ("edge.shipped:speed", ",.0f"),
    "Its writable memory (bytes)": ("edge.shipped:memory", ",.0f"),
    "Its loss on x86-64, difference from torch (bpb)": ("edge.shipped:loss.difference", ".5f"),
    "The same on ARM under qemu, for the first 50 kB (bpb)": ("edge.arm:arm.loss.difference", ".5f"),
    "The same in Chromium (bpb)": ("edge.chromium:chromium.loss.difference", ".5f"),
    "Weight bytes of `1b` read per second, relative to sequential reading (%)": ("edge.bandwidth:1b.share", "%"),
    "Mutated model files under AddressSanitizer and UBSan": ("edge.fuzzing:fuzzing.files", ",.0f"),
    "Findings in these files": ("edge.fuzzing:fuzzing.findings", ".0f"),
    "snnTorch, three workers": ("attach.examples:snntorch_digits.loss.{alone,together}", ".3f"),
    "SpikingJelly with BatchNorm, three workers": ("attach.examples:spikingjelly_digits.loss.{alone,together}", ".3f"),
    "Transformer, three workers": ("attach.examples:transformer.loss.{alone,together}", ".3f"),
    "LoRA on distilgpt2, two workers": ("attach.examples:lora_trainer.loss.{alone,together}", ".3f"),
    "Loss with `attach` (bpb)": ("attach.diloco:attach.loss", "bpb"),
    "Loss with DiLoCo (bpb)": ("attach.diloco:diloco.lr0.8_momentum0.6.loss", "bpb"),
    "Loss above DiLoCo's (%)": ("attach.diloco:attach.cost", ".1%"),
    "Size of fp32 / mean size of an update": ("attach.diloco:attach.compression", ".1f"),
    "Top 1/4 (default)": ("wire:wire.top25", ".4f"),
    "Top 1/64 (`1b` and `10b`)": ("wire:wire.top1_64", ".4f"),
    "Top 1/4 in the demo, with all protocol overhead": ("swarm_quality:seed0.wire.transport", ".4f"),
    "Gossip periods until 99 % of the nodes have a record": ("swarm_scale:nodes10000.periods_to_99", ".2f"),
    "Duplicate payload / payload": ("swarm_scale:nodes10000.repeated", ".2f"),
    "Control traffic per node, relative to 100 nodes": ("swarm_scale:growth.control_busy", ".2f"),
    "Time without failures (s)": ("convergence_time:{ours,hivemind}.undisturbed.seconds", ".1f"),
    "Time with one peer killed per round (s)": ("convergence_time:{ours,hivemind}.killed.seconds", ".1f"),
    "Traffic without failures (MB)": ("convergence_time:{ours,hivemind}.undisturbed.bytes", "MB"),
    "Updates that must count": (f"{SOAK}:must_count", ",.0f"),
    "Lost updates": (f"{SOAK}:lost", ".0f"),
    "Banned or rolled-back updates that count": (f"{SOAK}:wrongly_counted", ".0f"),
    "Distinct digests, including an independent sum": (f"{SOAK}:digests", ".0f"),
    "Growth of memory (MB)": (f"{SOAK}:growth.memory", ".1 MB"),
    "Growth of open files": (f"{SOAK}:growth.open_files", ".0f"),
    "`spikemesh merge` (s)": (f"{MERGE}.ours.wall", ".2f"),
    "Speedup over crdt-merge, weight average": (f"{MERGE}.faster_than.crdt_merge", ".1f"),
    "Speedup over crdt-merge, `.crdt_merge`": (f"{MERGE}.faster_than.crdt_merge_crdt", ".1f"),
    "Speedup over mergekit, `linear`": (f"{MERGE}.faster_than.mergekit_linear", ".1f"),
    "Speedup over mergekit, `ties` with a zero base": (f"{MERGE}.faster_than.mergekit_ties", ".1f"),
    "Peak private memory, spikemesh (MB)": (f"{MERGE}.ours.peak", "MB"),
    "Peak private memory, mergekit `linear` (MB)": (f"{MERGE}.mergekit_linear.peak", "MB"),
    "Merge time (s)": (f"{LARGE_MERGE}.ours.wall", ".1f"),
    "Merge time / time of `cat A B; cp A C`": (f"{LARGE_MERGE}.times_cat_and_cp", ".2f"),
    "Peak private memory (MB)": (f"{LARGE_MERGE}.ours.peak_memory", "MB"),
    "Estimated GPU memory at 8 x 512 bytes (MB)": ("billion.device:memory", "MB"),
    "Peak private memory of a CPU worker (MB)": ("ten_billion.1b:memory", "MB"),
    "Peak size of its folder (MB)": ("ten_billion.1b:folder", "MB"),
    "Model file in int8 (MB)": ("ten_billion.1b:file.int8", ".1 MB"),
    "Model file in 4 bits (MB)": ("ten_billion.1b:file.int4", ".1 MB"),
    "Peak memory of `generate` in int8 (MB)": ("ten_billion.1b:generate.int8.memory", "MB"),
    "Peak private memory of a node that does not train (MB)": ("ten_billion.1b:follower.memory", "MB"),
    "Time of `init` on two cores (s)": ("ten_billion.init:init.seconds", ",.0f"),
    "Peak private memory of the worker (MB)": ("ten_billion.run:memory", "MB"),
    "Peak private memory of the following node (MB)": ("ten_billion.run:follower.memory", "MB"),
    "Peak size of both folders together (MB)": ("ten_billion.run:folders", "MB"),
    "Estimated GPU memory at 1 x 512 bytes (MB)": ("ten_billion.device:memory", "MB"),
    "Peak memory of `generate` in 4 bits (MB)": ("ten_billion.model:generate.int4.memory", "MB"),
    "`1b` in fp32": ("billion.swarm:loss.float", ".3f"),
    "`1b` in int8": ("billion.swarm:loss.int8", ".3f"),
    "`1b` in 4 bits": ("billion.swarm:loss.int4", ".3f"),
    "`nano`, one worker, as many training bytes": ("billion.swarm:loss.nano", ".3f"),
    "Bigram model of the whole training split": ("billion.swarm:loss.bigram", ".3f"),
    "`1b-deep`": ("depth.preset:loss.{before,after}", "bpb"),
    "Width 48": ("depth.narrow:loss.{before,after}", "bpb"),
    "Width 48 with frozen blocks": ("depth.narrow:loss.{before,frozen}", "bpb"),
    "Spiking model after one CPU hour": ("quality.books:spiking.loss", "bpb"),
    "Transformer after one CPU hour": ("quality.books:transformer.loss", "bpb"),
    "Spiking model after 20 CPU minutes": ("quality.books:spiking_20min.loss", "bpb"),
    "Bytes per token": ("quality.tokens:vocabulary{1024,2048,4096,8192,16384}", ".2f"),
}

# Phrases in the page's prose, with the pattern and format of their figures.
PHRASES = {
    "in full would give {} bpb": ("partitions.matrix:1+1.12_rounds.sum", "bpb"),
    "the excess is {} bpb": ("partitions.processes:1+3.gossip.12_rounds.excess", "bpb"),
    "a bucket, it is {} bpb": ("partitions.laptops:1+1.bucket.12_rounds.excess", "bpb"),
    "{} times smaller than fp32": ("wire:wire.top25_times_smaller", ".0f"),
    "costs {} % in loss, and {} % with four real": ("swarm_scaling.{targets,processes}:top1_64.cost", ".1%"),
    "worker reaches {} bpb at top 1/4 and {} bpb": (f"{COMPRESSION}.swarm.1x96.top1_{{4,64}}", "bpb"),
    "against {} bpb without compression": (f"{COMPRESSION}.centralized.1x96", "bpb"),
    "removes {} updates": ("membership.poison:rolled_back", ".0f"),
    "ends {} nats per byte above the clean run": ("membership.poison:gap", ".3f"),
    "{} of its 16 updates reach the model": ("membership.learning_rate:careless.merged", ".0f"),
    "A newcomer needs {} s": ("membership.long_run:newcomer.join", ".0f"),
    "Of {} random histories, {} break an invariant": ("membership.histories:{histories,failed}", ",.0f"),
    "takes {} times as long as mergekit": ("merge_checkpoints.avx2:in_process.times_mergekit_unwritten.wall", ".1f"),
    "Doubling a spent budget costs {} bpb": ("open_data.extension:gap", ".3f"),
    "It gains {} nats over one worker": (f"{DEMO}.gain", ".3f"),
    "the swarm's loss is {} times as high": ("swarm_quality:loss_ratio", ".3f"),
    "downloads {} MB before its first step": ("open_data.footprint:first_step.download", "MB"),
    "cache peaks at {} MB": ("open_data.footprint:streaming.cache", "MB"),
    "needs {} MB more memory": ("open_data.footprint:streaming.extra_memory", "MB"),
    "waits for data {} % of the time": ("open_data.waiting:healthy.share", ".1%"),
    "read {} % twice": ("open_data.overlap:repeated", ".1%"),
    "killed worker repeats {} rounds": ("open_data.restarts:killed.repeated", ".2f"),
    "{} nodes exit": ("open_data.outage:exits", ".0f"),
    "publishes {} times as many updates": ("open_data.sharing:update_ratio", ".1f"),
    "is {} bpb with mixed shards": ("different_data.text:mixed.loss", "bpb"),
    "in int8 generates {} bytes/s": ("edge.bandwidth:1b.speed", ".0f"),
    "compute nothing reach {} % and {} %": ("edge.bandwidth:scattered.{w_in,w_out}", "%"),
    "of prose in {} minutes": ("billion.swarm:minutes", ".0f"),
    "held-out text fell from {} to {} bpb": ("ten_billion.model:loss.{before,after}", ".2f"),
    "#waiting-for-the-host) {} % of the time": ("gpu_step.host:wait.share", ".1%"),
    "blocked for {} s per round": ("attach.overhead:blocked_per_round", ".1f"),
    "needs {} bytes of extra memory": ("attach.overhead:memory.extra.loop.per_parameter", ".0f"),
    "withholds {} honest updates": ("membership.poison:honest.withheld", ".0f"),
    "A sealer starts in {} s": ("membership.long_run:start", ".1f"),
    "seals in {} s": ("membership.long_run:seal", ".2f"),
    "s and needs {} MB": ("membership.long_run:memory", "MB"),
    "They are {} times as fast as SpikingJelly": ("neuron_kernels.avx2:neurons.over_spikingjelly", ".1f"),
    "{} times as fast as snnTorch": ("neuron_kernels.avx2:neurons.over_snntorch", ".1f"),
    "{} times as fast as norse": ("neuron_kernels.avx2:neurons.over_norse", ".1f"),
    "at {} times the speed of a memory copy": ("accumulate.avx2:accumulate.top25", ".2f"),
    "needs an estimated {} GB": ("gpu_step.step:10b.fused.memory.estimate", "GB"),
    "would train on {} tokens/s, or {} bytes/s": ("gpu_step.step:10b.fused.{speed,speed.books}", ",.0f"),
    "Without Triton, `1b` would reach {} tokens/s": ("gpu_step.step:1b.without_triton.speed", ",.0f"),
    "trained `1b` on {} MB": ("billion.swarm:trained", ".1 MB"),
    "model's loss is {} times as high, and": ("quality.books:ratio", ".3f"),
    "reaches {} bpb and the transformer {}": ("quality.wikitext:{spiking,transformer}.loss", "bpb"),
    "binary spikes cost {} bpb": ("quality.ablations:prose.binary.cost", "bpb"),
    "gains {} bpb on prose and {} on code": ("quality.ablations:{prose,code}.copy_head.gain", "bpb"),
    "model reads text {} times as fast as the earlier": ("quality.speed:chosen.speedup", ".1f"),
    "All three ended with {} digest": ("billion.swarm:digests", ".0f"),
}

# The same for the claims page.
CLAIM_PHRASES = {
    "for {} minutes": ("billion.swarm:minutes", ".0f"),
    "a loss of {} bits per byte, against {} for": ("billion.swarm:loss.{float,nano}", ".2f"),
    "simulated nodes in {} s": ("swarm_scale:nodes10000.periods_to_99", "gossip seconds"),
    "in {} times fewer bytes": ("wire:wire.top25_times_smaller", ".0f"),
    "takes {} times fewer": ("wire:wire.top1_64_times_smaller", ".0f"),
    "raises the loss by {} %": ("swarm_scaling.targets:top1_64.cost", ".1%"),
    "gives {} GB": ("billion.device:memory", "GB"),
    "ends at {} bits per byte, against {} without": ("init_study:{balanced,calibrated}.loss", "bpb"),
    "merge in {} s": (f"{LARGE_MERGE}.ours.wall", ".0f"),
    "and {} MB of memory": (f"{LARGE_MERGE}.ours.peak_memory", "MB"),
    "is {} times as long": (f"{LARGE_MERGE}.times_cat_and_cp", ".2f"),
    "three rounds in {} GB": ("ten_billion.run:memory", "GB"),
    "followed in {} MB": ("ten_billion.run:follower.memory", "MB"),
}

# The same for the page about the estimate of a GPU's speed. A row starts with its figure for the earlier kernels.
GPU_PHRASES = {
    "votes take {} ms forward and {} ms": ("gpu_step.step:1b.fused.time.copy_head.sum_votes{,_backward}", ".1f"),
    "{} bytes for `1b`, {} for `10b` and {} for GPT-2": ("gpu_step.step:{1b,10b,gpt2}.bytes_per_token", ".2f"),
    "| 1.99 | {} |": ("gpu_step.step:10b.sectors.neurons.backward", ".2f"),
    "| 6,102 | {} |": ("gpu_step.step:1b.fast_weights.instructions", ",.0f"),
    "| 120 | {} |": ("gpu_step.step:1b.fast_weights.barriers", ".0f"),
    "| 924 | {} |": ("gpu_step.step:1b.fast_weights.shuffles", ".0f"),
    "| 19,244 | {} |": ("gpu_step.step:1b.fused.speed", ",.0f"),
    "| 1,794 | {} |": ("gpu_step.step:10b.fused.speed", ",.0f"),
    "and the model rebased (s) | {} |": ("gpu_step.host:publishing", ".1f"),
    "rebases that the host finishes | {} |": ("gpu_step.host:rebases", ".1f"),
    "Traffic on the bus (GB) | {} |": ("gpu_step.host:bus", "GB"),
    "and during publishing (s) | {} |": ("gpu_step.host:wait.publishing", ".2f"),
    "until publishing ends (s) | {} |": ("gpu_step.host:wait.publishing.stall", ".2f"),
    "The same without that stall (%) | {} |": ("gpu_step.host:wait.share.without_stall", ".1%"),
    "each further rebase (s) | {} |": ("gpu_step.host:wait.rebase", ".2f"),
    "while no job runs (s) | {} |": ("gpu_step.host:wait.other", ".2f"),
    "with four further rebases (%) | {} |": ("gpu_step.host:wait.share", ".1%"),
}

# These rows quote models that only an earlier commit can train.
EARLIER_ROWS = {
    "Spiking model that reads bytes": byte_model.LOSS,
    "Best transformer that reads bytes": byte_model.TRANSFORMER_LOSS,
}

MISSED_TARGETS = (
    "quality.books:ratio",
    "public_run.relaying:download_growth",
    "public_run.attacks:turncoats.loss_ratio",
    "edge.bandwidth:1b.share",
    f"{SECTORS}.copy_head.{{sum_votes,sum_votes_backward}}",
    "gpu_step.host:wait.share",
    "ten_billion.1b:file.int4",
    "swarm_scaling.{targets,processes}:top1_64.cost",
    "swarm_quality:seed0.{wall_seconds,gain}",
    "different_data.digits:rounds50.equal",
    "partitions.long:1+1.from_start.16_rounds.{gossip,bucket}.sealer_on_{neither,first,second,both}.excess",
    "merge_checkpoints.avx2:side.3GB.faster_than.{crdt_merge,mergekit_linear}",
    "neuron_kernels.avx2:neurons.over_{snntorch,norse}",
)


def expand(pattern: str) -> list[str]:
    if not (braces := re.search(r"\{(.*?)\}", pattern)):
        return [pattern]
    return [name for choice in braces[1].split(",") for name in expand(pattern.replace(braces[0], choice, 1))]


def select(pattern: str) -> list[dict[str, Any]]:
    return [LINES[name] for name in expand(pattern)]


def format_figure(value: float, unit: str, style: str) -> str:
    if style == "bpb":
        return f"{value / math.log(2) if 'nats' in unit else value:.3f}"
    if style == "MB":
        return f"{value if unit == 'MB' else value / 1e6:,.0f}"
    if style == ".1 MB":
        return f"{value / 1e6:.1f}"
    if style == "gossip seconds":
        return f"{value * GossipConfig().period_s:.1f}"
    if style == "GB":
        return f"{value / 1e9:,.1f}"
    if style.endswith("%"):
        return format(100 * value, f"{style[:-1] or '.0'}f")
    return format(value, style)


def format_values(pattern: str, style: str) -> list[str]:
    """Format the selected values as the page shows them, with missed targets in bold."""
    lines = select(pattern)
    return [("{}" if x["holds"] else "**{}**").format(format_figure(x["value"], x["unit"], style)) for x in lines]


@pytest.mark.parametrize("label", ROWS)
def test_table_row_matches_the_results(label: str) -> None:
    pattern, style = ROWS[label]
    values = format_values(pattern, style)
    assert CELLS[label][: len(values)] == values
    for cell in CELLS[label][len(values) :]:
        lines = [line for line in select(pattern) if line["target"] is not None]
        assert {cell.lstrip("≤≥ ")} == ({format_figure(x["target"], x["unit"], style) for x in lines} or {""})


@pytest.mark.parametrize(("label", "loss"), EARLIER_ROWS.items())
def test_earlier_row_matches_the_benchmarks_reference(label: str, loss: float) -> None:
    assert CELLS[label] == [f"{loss:.3f}"]


def test_every_row_with_figures_is_checked() -> None:
    labels = [label.strip() for label, first, *_ in TABLE_ROWS if re.fullmatch(r"-?[\d.,* ]+", first)]
    assert sorted(labels) == sorted([*ROWS, *EARLIER_ROWS])


@pytest.mark.parametrize("phrase", PHRASES)
def test_phrase_matches_the_results(phrase: str) -> None:
    assert phrase.format(*format_values(*PHRASES[phrase])) in PAGE


@pytest.mark.parametrize("phrase", GPU_PHRASES)
def test_gpu_estimate_matches_the_results(phrase: str) -> None:
    page = (ROOT / "docs" / "design" / "gpu-estimate.md").read_text()
    assert phrase.format(*format_values(*GPU_PHRASES[phrase])) in page


@pytest.mark.parametrize("phrase", CLAIM_PHRASES)
def test_claim_matches_the_results(phrase: str) -> None:
    assert phrase.format(*format_values(*CLAIM_PHRASES[phrase])) in CLAIMS


def test_fuzzing_summary_matches_the_results() -> None:
    fuzz = "fuzz.{delta,record,manifest,page,message,ticket,genesis,safetensors,decision,roster}"
    (num_inputs,) = set(format_values(f"{fuzz}:inputs", ",.0f"))
    num_findings = sum(line["value"] for line in select(f"{fuzz}:findings"))
    assert f"ten decoders {num_inputs} coverage-guided" in PAGE
    assert f"had {num_findings:.0f} findings" in PAGE


def test_sealers_and_buckets_do_not_change_the_outcome_of_a_partition() -> None:
    losses = defaultdict[str, set[float]](set)
    for line in DOCUMENTS["partitions.matrix"]["results"]:
        losses[re.sub(r"\.(gossip|bucket)\..*", "", line["name"])].add(line["value"])
    assert all(len(values) == 1 for values in losses.values())


def test_planner_summary_matches_the_results() -> None:
    largest_error = max(line["value"] for line in DOCUMENTS["ten_billion.planner"]["results"])
    assert f"are within {100 * largest_error:.0f} % of these" in PAGE


def test_only_the_documented_targets_are_missed() -> None:
    missed = {name for name, line in LINES.items() if not line["holds"]}
    assert missed == {name for pattern in MISSED_TARGETS for name in expand(pattern)}


@pytest.mark.parametrize("stem", sorted(DOCUMENTS))
def test_results_name_their_command_date_and_hardware(stem: str) -> None:
    document = DOCUMENTS[stem]
    benchmark = stem.partition(".")[0]
    assert document["command"].startswith(f"python -m benchmarks {benchmark} ")
    assert document["date"] and document["hardware"]["cpu"]
    if benchmark in ("neuron_kernels", "accumulate"):
        assert stem == f"{benchmark}.{document['set']}"


def test_merge_invariance_claims_match_the_results() -> None:
    laws = "{order,repeat,copy,grouping}"
    prefix = "merge_checkpoints.avx2:laws"
    assert all(line["value"] == 0 for line in select(f"{prefix}.spikemesh.{laws}.different_files"))
    for tool in ("crdt_merge", "crdt_merge_crdt", "mergekit_linear", "mergekit_ties"):
        names = expand(f"{prefix}.{tool}.{laws}.different_values")
        assert any(LINES[name]["value"] != 0 for name in names if name in LINES), tool
    ours, theirs = select(f"{prefix}.{{spikemesh,mergekit_linear}}.dilution")
    assert ours["value"] == 0 and round(theirs["value"], 1) == 0.5
