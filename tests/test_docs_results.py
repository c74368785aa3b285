"""The figures in docs/benchmarks/index.md are those of the committed results in benchmarks/results.

A pattern `FILE:NAME` selects result lines. Braces expand as in a shell, so `seed{0,1}` selects two lines.
"""

from __future__ import annotations

import json
import math
import re
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parent.parent
PAGE = (ROOT / "docs" / "benchmarks" / "index.md").read_text()
TABLE_ROWS = [line[2:-1].split("| ") for line in PAGE.splitlines() if line.startswith("| ")]
CELLS = {label.strip(): [cell.strip() for cell in cells] for label, *cells in TABLE_ROWS}
DOCUMENTS = {path.stem: json.loads(path.read_text()) for path in (ROOT / "benchmarks" / "results").glob("*.json")}
LINES = {f"{stem}:{line['name']}": line for stem, document in DOCUMENTS.items() for line in document["results"]}

DEMO = "swarm_quality:seed{0,1}"
MERGE = "merge_checkpoints.{avx512,avx2}:side.{400MB,3GB}"
LARGE_MERGE = "merge_checkpoints.{avx512,avx2}:shape"
COMPRESSION = "swarm_scaling.compression:nano"
METHODS = (
    "{diloco.4x96.lr0.8_momentum0.6,"
    "swarm.4x96.top1_4,swarm.4x96.top1_16,swarm.4x96.top1_64,sparseloco.4x96.top1_64.lr1.6}"
)
VOLUNTEERS = "swarm_scaling.volunteers"
TRANSFORMER = "swarm_scaling.transformer:transformer"
SETS = "{avx2,avx512}"
OUR_FILES = "edge.llama:spiking.{1,4}M.int{8,4}"
GGUF_FILES = "edge.llama:aided.{1,4}M.Q{8,4}_0"
FUZZ = "fuzz.{delta,record,manifest,page,message,ticket,genesis,safetensors}"

# Each table row's label, with the pattern and format of its cells. One further cell, if present, is the target.
ROWS = {
    "Size of fp32 / size of an update": (f"{COMPRESSION}.{METHODS}.compression", ".0f"),
    "Loss (bpb)": (f"{COMPRESSION}.{METHODS}", "bpb"),
    "Loss of the swarm (bpb)": (f"{VOLUNTEERS}:nano.swarm.{{4,16,64}}x24.top1_4", "bpb"),
    "Loss of centralized training on as many bytes (bpb)": (f"{VOLUNTEERS}:nano.centralized.{{4,16,64}}x24", "bpb"),
    "Share of the centralized gain over one worker (%)": (f"{VOLUNTEERS}:share.{{4,16,64}}", "%"),
    "With the delays of a T4": ("swarm_scaling.background:background.top1_{4,64}.cost", "bpb"),
    "If publishing takes twice as long": ("swarm_scaling.background:late.top1_{4,64}.cost", "bpb"),
    "Loss of the merged model (bpb)": (f"{DEMO}.loss.merged", "bpb"),
    "Loss of a single worker (bpb)": (f"{DEMO}.loss.single_worker", "bpb"),
    "Loss of centralized training (bpb)": (f"{DEMO}.loss.centralized", "bpb"),
    "Gap closed (%)": (f"{DEMO}.gap_closed", "%"),
    "Distinct model digests among five nodes": (f"{DEMO}.different_digests", ".0f"),
    "Peak memory of a worker (MB)": (f"{DEMO}.peak_rss", "MB"),
    "Wall time of the default demo (s)": (f"{DEMO}.wall_seconds", ".0f"),
    "The same, relative to the previous model's demo": (f"{DEMO}.time_ratio", ".2f"),
    "Synchronous federated averaging": ("different_data.digits:rounds{10,50}.federated", ".2f"),
    "`attach` at equal speeds": ("different_data.digits:rounds{10,50}.equal", ".2f"),
    "`attach` with one worker five times slower": ("different_data.digits:rounds{10,50}.slow", ".2f"),
    "One kind of text each, emulated": ("different_data.text:split.excess", ".1%"),
    "The same with one worker three times slower": ("different_data.text:slow.excess", ".1%"),
    "That run with real processes": ("different_data.text:slow.processes.excess", ".1%"),
    "Three workers on mixed shards": ("different_data.text:mixed.cost", "bpb"),
    "Four workers at top 1/4": ("different_data.same_data:workers4.cost", "bpb"),
    "Sixteen workers at top 1/64, which get no floor": ("different_data.same_data:workers16.cost", "bpb"),
    "Memory traffic of a step (GB)": ("gpu_step:1b.{fused,plain}.traffic", "GB"),
    "Kernel launches of a step": ("gpu_step:1b.{fused,plain}.launches", ",.0f"),
    "Times that the host waits in a step": ("gpu_step:1b.{fused,plain}.synchronizations", ".0f"),
    "Estimated memory on a T4 (GB)": ("gpu_step:1b.{fused,plain}.memory.estimate", "GB"),
    "Estimated speed on a T4 (bytes/s)": ("gpu_step:1b.{fused,plain}.speed", ",.0f"),
    "Memory traffic of a step of `10b` (GB)": ("gpu_step:10b.{fused,plain}.traffic", "GB"),
    "Kernel launches of a step of `10b`": ("gpu_step:10b.{fused,plain}.launches", ",.0f"),
    "Estimated memory of `10b` on a T4 (GB)": ("gpu_step:10b.{fused,plain}.memory.estimate", "GB"),
    "Estimated speed of `10b` on a T4 (bytes/s)": ("gpu_step:10b.{fused,plain}.speed", ",.0f"),
    "Wait per round (s)": ("gpu_step:wait.{background,foreground}.round", ".1f"),
    "Wait per rebase (s)": ("gpu_step:wait.{background,foreground}.rebase", ".2f"),
    "Test loss of [`storybook`](../reference/storybook.md) (bpb)": ("edge.shipped:loss", "bpb"),
    "Its speed (bytes/s)": ("edge.shipped:speed", ",.0f"),
    "Its writable memory (bytes)": ("edge.shipped:memory", ",.0f"),
    "Its loss on x86-64, difference from torch (bpb)": ("edge.shipped:loss.difference", ".5f"),
    "The same on ARM under qemu, for the first 50 kB (bpb)": ("edge.arm:arm.loss.difference", ".5f"),
    "The same in Chromium (bpb)": ("edge.chromium:chromium.loss.difference", ".5f"),
    "Loss of the spiking model (bpb)": (f"{OUR_FILES}.loss", "bpb"),
    "Loss of the transformer with aids (bpb)": (f"{GGUF_FILES}.loss", "bpb"),
    "Speed of the spiking model (bytes/s)": (f"{OUR_FILES}.speed", ",.0f"),
    "Speed of the transformer's layers (bytes/s)": (f"{GGUF_FILES}.speed", ",.0f"),
    "Speedup over the fastest transformer whose loss is no higher": (f"{OUR_FILES}.speedup", ".1f"),
    "Weight bytes of `1b` read per second, relative to sequential reading (%)": ("edge.bandwidth:1b.share", "%"),
    "Mutated model files under AddressSanitizer and UBSan": ("edge.fuzzing:fuzzing.files", ",.0f"),
    "Findings in these files": ("edge.fuzzing:fuzzing.findings", ".0f"),
    "Start of a sealer (s)": ("membership.long_run:start", ".1f"),
    "Median time per seal (s)": ("membership.long_run:seal", ".2f"),
    "Slowest seal, during the daily check of the store (s)": ("membership.long_run:seal.slowest", ".1f"),
    "Peak private memory of the sealer (MB)": ("membership.long_run:memory", "MB"),
    "Slowest of five page loads (s)": ("dashboard:load_seconds.slowest", ".1f"),
    "CPU use of the server with one open page (% of a core)": ("dashboard:server_cpu", ".1%"),
    "snnTorch, three workers": ("attach.examples:snntorch_digits.loss.{alone,together}", ".3f"),
    "SpikingJelly with BatchNorm, three workers": ("attach.examples:spikingjelly_digits.loss.{alone,together}", ".3f"),
    "Transformer, three workers": ("attach.examples:transformer.loss.{alone,together}", ".3f"),
    "LoRA on distilgpt2, two workers": ("attach.examples:lora_trainer.loss.{alone,together}", ".3f"),
    "Loss with `attach` (bpb)": ("attach.diloco:attach.loss", "bpb"),
    "Loss with DiLoCo (bpb)": ("attach.diloco:diloco.lr1_momentum0.3.loss", "bpb"),
    "Loss above DiLoCo's (%)": ("attach.diloco:attach.cost", ".1%"),
    "Size of fp32 / mean size of an update": ("attach.diloco:attach.compression", ".1f"),
    "Time that the loop is blocked per round (s)": ("attach.overhead:blocked_per_round", ".1f"),
    "Extra memory while training (bytes per parameter)": ("attach.overhead:memory.extra.loop.per_parameter", ".0f"),
    "Extra memory on exit (bytes per parameter)": ("attach.overhead:memory.extra.exit.per_parameter", ".0f"),
    "Top 1/4 (default)": ("wire:wire.top25", ".4f"),
    "Top 1/64 (`1b` and `10b`)": ("wire:wire.top1_64", ".4f"),
    "Top 1/4 in the demo, with all protocol overhead": ("swarm_quality:seed0.wire.transport", ".4f"),
    "Gossip periods until 99 % of the nodes have a record": ("swarm_scale:nodes10000.periods_to_99", ".2f"),
    "Duplicate payload / payload": ("swarm_scale:nodes10000.repeated", ".2f"),
    "Control traffic per node, relative to 100 nodes": ("swarm_scale:growth.control_busy", ".2f"),
    "Slowdown when 10 % of the nodes are malicious": ("byzantine_swarm:nodes10000.attackers1000.reach", ".2f"),
    "Time without failures (s)": ("convergence_time:{ours,hivemind}.undisturbed.seconds", ".1f"),
    "Time with one peer killed per round (s)": ("convergence_time:{ours,hivemind}.killed.seconds", ".1f"),
    "Traffic without failures (MB)": ("convergence_time:{ours,hivemind}.undisturbed.bytes", "MB"),
    "Loss of the clean run (nats per byte)": ("membership.{poison:loss.clean,guests:loss.guests}", ".3f"),
    "Loss of the attacked run (nats per byte)": ("membership.{poison:loss.recovered,guests:loss.attacked}", ".3f"),
    "Honest updates that the self-check withheld": ("membership.{poison,guests}:honest.withheld", ".0f"),
    "Fuzzed inputs": (f"{FUZZ}:inputs", ",.0f"),
    "Inputs that were valid (%)": (f"{FUZZ}:valid", "%"),
    "Control-flow edges covered": (f"{FUZZ}:coverage", ".0f"),
    "Findings": (f"{FUZZ}:findings", ".0f"),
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
    "Busy cores": (f"{LARGE_MERGE}.ours.cores", ".2f"),
    "LIF neurons, against SpikingJelly 2.0": (f"neuron_kernels.{SETS}:neurons.over_spikingjelly", ".1f"),
    "LIF neurons, against snnTorch 1.0": (f"neuron_kernels.{SETS}:neurons.over_snntorch", ".1f"),
    "LIF neurons, against norse 1.1": (f"neuron_kernels.{SETS}:neurons.over_norse", ".1f"),
    "Accumulating a top-1/4 update, against a memory copy": (f"accumulate.{SETS}:accumulate.top25", ".2f"),
    "Accumulating a top-1/64 update, against a memory copy": (f"accumulate.{SETS}:accumulate.top1_64", ".2f"),
    "One projection, forward and backward, for 4 x 256 bytes (ms)": ("billion.speed:projection.{fp32,bf16}", ",.0f"),
    "Whole training step of 4 x 256 bytes (ms)": ("billion.speed:step.{fp32,bf16}", ",.0f"),
    "Estimated GPU memory at 8 x 512 bytes (MB)": ("billion.device:memory", "MB"),
    "The same with activation checkpointing (MB)": ("billion.device:memory.checkpointing", "MB"),
    "Peak private memory of a CPU worker (MB)": ("ten_billion.1b:memory", "MB"),
    "Peak size of its folder (MB)": ("ten_billion.1b:folder", "MB"),
    "Model file in fp32 (MB)": ("ten_billion.1b:file.float", "MB"),
    "Model file in int8 (MB)": ("ten_billion.1b:file.int8", "MB"),
    "Model file in 4 bits (MB)": ("ten_billion.1b:file.int4", "MB"),
    "Peak memory of `generate` in int8 (MB)": ("ten_billion.1b:generate.int8.memory", "MB"),
    "Start-up time of `generate` in int8 (s)": ("ten_billion.1b:generate.int8.startup", ".1f"),
    "Peak private memory of a node that does not train (MB)": ("ten_billion.1b:follower.memory", "MB"),
    "Time of `init` on two cores (s)": ("ten_billion.init:init.seconds", ",.0f"),
    "Peak private memory of `init` (MB)": ("ten_billion.init:init.memory", "MB"),
    "Peak private memory of the worker (MB)": ("ten_billion.run:memory", "MB"),
    "Peak private memory of the following node (MB)": ("ten_billion.run:follower.memory", "MB"),
    "Peak size of both folders together (MB)": ("ten_billion.run:folders", "MB"),
    "Estimated GPU memory at 1 x 512 bytes (MB)": ("ten_billion.device:memory", "MB"),
    "Peak memory of `generate` in 4 bits (MB)": ("ten_billion.model:generate.int4.memory", "MB"),
    "Speed of `generate` in 4 bits on one core (bytes/s)": ("ten_billion.model:generate.int4.speed", ".0f"),
    "`1b` in fp32": ("billion.swarm:loss.float", ".3f"),
    "`1b` in int8": ("billion.swarm:loss.int8", ".3f"),
    "`1b` in 4 bits": ("billion.swarm:loss.int4", ".3f"),
    "`nano`, one worker, as many training bytes": ("billion.swarm:loss.nano", ".3f"),
    "Bigram model of the whole training split": ("billion.swarm:loss.bigram", ".3f"),
    "`1b-deep`": ("depth.preset:loss.{before,after}", "bpb"),
    "Width 48": ("depth.narrow:loss.{before,after}", "bpb"),
    "Width 48 with frozen blocks": ("depth.narrow:loss.{before,frozen}", "bpb"),
    "Events of up to 127 units (7 bits)": ("wikitext.parts:max_event.127", "bpb"),
    "Events of up to 15 units (4 bits, the default)": ("wikitext.parts:max_event.15", "bpb"),
    "Events of up to 7 units (3 bits)": ("wikitext.parts:max_event.7", "bpb"),
    "Without norms": ("wikitext.parts:without.norm", "bpb"),
    "Without fast weights": ("wikitext.parts:without.fast_weights", "bpb"),
    "Without the gate": ("wikitext.parts:without.gate", "bpb"),
    "Without leaks, so that neurons keep no potential": ("wikitext.parts:without.leak", "bpb"),
    "0.25 M parameters": ("scaling.0.25M:layers{1,4,8}.loss", "bpb"),
    "1 M parameters": ("scaling.1M:layers{1,4,8}.loss", "bpb"),
    "4 M parameters": ("scaling.4M:layers{1,4}.loss", "bpb"),
    "Learning rates at 0.25 M": ("scaling.0.25M:learning_rate.{0.007,0.014,0.028}", "bpb"),
    "Learning rates at 1 M": ("scaling.1M:learning_rate.{0.007,0.014}", "bpb"),
}

# Phrases in the page's prose, with the pattern and format of their figures.
PHRASES = {
    "{} times smaller than fp32": ("wire:wire.top25_times_smaller", ".0f"),
    "costs {} % in loss, and {} % with four real": ("swarm_scaling.{targets,processes}:top1_64.cost", ".1%"),
    "worker reaches {} bpb at top 1/4 and {} bpb": (f"{COMPRESSION}.swarm.1x96.top1_{{4,64}}", "bpb"),
    "against {} bpb without compression": (f"{COMPRESSION}.centralized.1x96", "bpb"),
    "One worker alone reaches {} bpb": (f"{VOLUNTEERS}:nano.centralized.1x24", "bpb"),
    "workers reach {} bpb at top 1/4 and {} bpb": (f"{TRANSFORMER}.swarm.4x24.top1_{{4,64}}", "bpb"),
    "DiLoCo reaches {} bpb": (f"{TRANSFORMER}.diloco.4x24.lr1_momentum0.3", "bpb"),
    "centralized training {} bpb and one worker {} bpb": (f"{TRANSFORMER}.centralized.{{4,1}}x24", "bpb"),
    "by {} bpb with sixteen workers": ("swarm_scaling.ablations:no_momentum.change", "bpb"),
    "by {} bpb with four": ("swarm_scaling.ablations:no_swarm_beta1.change", "bpb"),
    "one process by {} and {} of its norm": ("attach.ranks:{ddp,fsdp2}.local_update_error", ".1e"),
    "measures a rise of {} nats": ("membership.poison:found.loss_change", ".0f"),
    "when the loss is {} nats per byte": ("membership.poison:loss.poisoned", ",.0f"),
    "removes {} updates": ("membership.poison:rolled_back", ".0f"),
    "ends {} nats per byte above the clean run": ("membership.poison:gap", ".3f"),
    "accepts {} of its 16 updates": ("membership.guests:attacker.accepted", ".0f"),
    "changes the final loss by {} nats per byte": ("membership.guests:gap", ".3f"),
    "guests end {} nats per byte above members": ("membership.guests:validation.loss", ".3f"),
    "refuses {} of their 48 updates": ("membership.guests:refused.guests", ".0f"),
    "takes {} % of the CPU time": ("membership.guests:validation.time", "%"),
    "takes {} CPU seconds instead of {}": ("membership.guests:cpu.{guests,members}", ".0f"),
    "{} of its 16 updates reach the model": ("membership.learning_rate:careless.merged", ".0f"),
    "at least {} times the self-check's limit": ("membership.learning_rate:careless.scale_ratio", ".0f"),
    "at most {} % of that limit": ("membership.poison:honest.scale_ratio", "%"),
    "each of {} rules on purpose, and {} of those": ("membership.rules:{broken_rules,unnoticed}", ".0f"),
    "end with {} digest, and have lost {} updates": ("membership.absent_admin:{digests,lost}", ".0f"),
    "A newcomer needs {} s": ("membership.long_run:newcomer.join", ".0f"),
    "Of {} random histories, {} break an invariant": ("membership.histories:{histories,failed}", ",.0f"),
    "takes {} times as long as mergekit": ("merge_checkpoints.avx2:in_process.times_mergekit_unwritten.wall", ".1f"),
    "the swarm's loss is {} times as high": ("swarm_quality:loss_ratio", ".3f"),
    "runs took {} s instead": ("swarm_quality:seed0.wall_seconds", ".0f"),
    "is {} bpb with mixed shards": ("different_data.text:mixed.loss", "bpb"),
    "chooses rounds of {} steps": ("different_data.blocked:round_steps", ".0f"),
    "last {} times as long as publishing": ("different_data.blocked:round_ratio", ".1f"),
    "blocked for {} % of the time": ("different_data.blocked:share", "%"),
    "alone would allow {} bytes/s": ("gpu_step:1b.fused.speed.products_alone", ",.0f"),
    "in int8 generates {} bytes/s": ("edge.bandwidth:1b.speed", ".0f"),
    "compute nothing reach {} % and {} %": ("edge.bandwidth:scattered.{w_in,w_out}", "%"),
    "of prose in {} minutes": ("billion.swarm:minutes", ".0f"),
    "this swarm peaked at {} MB": ("billion.swarm:memory", "MB"),
    "matrix products take {} % of a step": ("billion.speed:profile.aten::bmm", "%"),
    "held-out text fell from {} to {} bpb": ("ten_billion.model:loss.{before,after}", ".2f"),
    "Its largest error is {} %": ("ten_billion.planner:10b.memory.estimate_error", "%"),
    "generates {} bytes per second": ("depth.preset:generate.speed", ".0f"),
    "four blocks beat one by {} bpb": ("scaling.1M:depth_gain", "bpb"),
    "keeps {} of its potential per byte": ("wikitext:spiking.1M.beta.p50", ".2f"),
    "keep between {} and {}": ("wikitext:spiking.1M.beta.{p5,p95}", ".2f"),
    "has a test loss of {} bpb": ("wikitext:binary.loss", "bpb"),
    "replaced reached {} bpb": ("wikitext:binary.previous_loss", "bpb"),
    "needs {} % of the operations": ("wikitext:ratio.1M.operations", "%"),
    "its loss is {} times as high, which": ("wikitext:ratio.1M.loss", ".3f"),
    "with aids runs at {} bytes/s": ("wikitext:aided.1M.generation_bound", ",.0f"),
}

WIKITEXT_ROWS = {
    **{f"Spiking, {size} M": f"spiking.{size}M" for size in (0.25, 1)},
    **{f"Transformer with aids, {size} M": f"aided.{size}M" for size in (0.25, 1)},
    **{f"Plain transformer, {size} M": f"plain.{size}M" for size in (0.25, 1)},
}
WIKITEXT_COLUMNS = {"loss": "bpb", "operations": ",.0f", "training": ".0f", "generation": ",.0f"}

MISSED_TARGETS = (
    "edge.bandwidth:1b.share",
    "edge.llama:spiking.4M.int{8,4}.speedup",
    "wikitext:ratio.1M.loss",
    "swarm_quality:seed0.wall_seconds",
    "merge_checkpoints.avx2:side.400MB.faster_than.crdt_merge",
    "merge_checkpoints.avx2:side.3GB.faster_than.{crdt_merge,crdt_merge_crdt,mergekit_linear}",
    "merge_checkpoints.avx2:in_process.times_mergekit_unwritten.wall",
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


@pytest.mark.parametrize(("label", "name"), WIKITEXT_ROWS.items())
def test_wikitext_row_matches_the_results(label: str, name: str) -> None:
    assert CELLS[label] == [
        format_values(f"wikitext:{name}.{key}", style)[0] for key, style in WIKITEXT_COLUMNS.items()
    ]


def test_every_row_with_figures_is_checked() -> None:
    labels = [label.strip() for label, first, *_ in TABLE_ROWS if re.fullmatch(r"-?[\d.,* ]+", first)]
    assert sorted(labels) == sorted([*ROWS, *WIKITEXT_ROWS])


@pytest.mark.parametrize("phrase", PHRASES)
def test_phrase_matches_the_results(phrase: str) -> None:
    assert phrase.format(*format_values(*PHRASES[phrase])) in PAGE


def test_only_the_documented_targets_are_missed() -> None:
    missed = {name for name, line in LINES.items() if not line["holds"]}
    assert missed == {name for pattern in MISSED_TARGETS for name in expand(pattern)}


@pytest.mark.parametrize("stem", sorted(DOCUMENTS))
def test_results_name_their_command_date_and_hardware(stem: str) -> None:
    document, benchmark = DOCUMENTS[stem], stem.partition(".")[0]
    assert document["command"].startswith(f"python -m benchmarks {benchmark} ")
    assert document["date"] and document["hardware"]["cpu"]
    if benchmark in ("neuron_kernels", "accumulate"):
        assert stem == f"{benchmark}.{document['set']}"


def test_merge_invariance_claims_match_the_results() -> None:
    laws, prefix = "{order,repeat,copy,grouping}", "merge_checkpoints.avx512:laws"
    assert all(line["value"] == 0 for line in select(f"{prefix}.spikemesh.{laws}.different_files"))
    for tool in ("crdt_merge", "crdt_merge_crdt", "mergekit_linear", "mergekit_ties"):
        names = expand(f"{prefix}.{tool}.{laws}.different_values")
        assert any(LINES[name]["value"] != 0 for name in names if name in LINES), tool
    ours, theirs = select(f"{prefix}.{{spikemesh,mergekit_linear}}.dilution")
    assert ours["value"] == 0 and round(theirs["value"], 1) == 0.5
