"""The `swarm` part of the `billion` benchmark, which runs the command line in real processes."""

from __future__ import annotations

import time
from pathlib import Path

import spikemesh
from benchmarks.common.datasets import PROSE
from benchmarks.common.report import Report
from benchmarks.model.support.processes import (
    LOCAL,
    Monitor,
    count_rounds,
    create_run,
    export,
    wait_until,
    write_held_out_text,
)
from spikemesh.lm.create import add_tokenizer
from spikemesh.lm.data import Corpus, TokenizedText
from spikemesh.lm.data.documents import ConcatenatedText
from spikemesh.lm.presets import load_preset
from spikemesh.lm.train import bigram_loss
from spikemesh.run.folder import RunFolder
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged
from spikemesh.utils.units import nats_to_bits

SWARM_TRAIN = {"train.batch_size": 2, "train.inner_steps": 30, "train.warmup_steps": 30}
"""Short rounds of small batches, because one CPU core trains on only about 100 tokens per second."""
HELD_OUT_BYTES = 16_000
KILL_AT = 0.4
"""When one volunteer is killed, as a fraction of the rounds."""
LATE_JOIN_AT = 0.7
"""When the late peer joins, as a fraction of the rounds."""


def start_volunteers(root: Path, preset: str, num_rounds: int) -> list[NodeProcess]:
    data = str(PROSE)
    budget_tokens = 2 * num_rounds * load_preset(preset, SWARM_TRAIN).train.round_tokens
    create_run(root / "first", preset, SWARM_TRAIN | {"train.budget_tokens": budget_tokens}, "--data", data)
    first, second = (
        NodeProcess(
            RunFolder(root / name),
            [*LOCAL, "--set=micro-batch=2", "--data", data, f"--set=seed={seed}"],
        )
        for seed, name in enumerate(("first", "second"))
    )
    first.start(str(first.folder.path))
    second.start(first.wait_for_ticket())
    return [first, second]


def measure_swarm(report: Report, root: Path, preset: str, num_rounds: int) -> None:
    first, second = start_volunteers(root, preset, num_rounds)
    late = NodeProcess(RunFolder(root / "late"), [*LOCAL, "--no-train"])
    start_s = time.monotonic()
    nodes = [first, second, late]
    with LocalSwarm(nodes), Monitor(nodes) as monitor:
        wait_until(nodes, lambda: count_rounds(second) >= KILL_AT * num_rounds)
        second.kill()
        second.start(str(second.folder.path))
        wait_until(nodes, lambda: count_rounds(first) >= LATE_JOIN_AT * num_rounds)
        late.start(first.wait_for_ticket())
        wait_until(nodes, lambda: have_converged([first.statistics(), second.statistics()]))
        report.record("minutes", (time.monotonic() - start_s) / 60, "minutes", note=f"{num_rounds} rounds")
        wait_until(nodes, lambda: len({s and s.set_digest for s in map(NodeProcess.statistics, nodes)}) == 1)
        statistics = [node.statistics() for node in nodes]
    report.at_most("digests", len({s.digest for s in statistics}), "distinct", target=1, note="among three nodes")
    report.record("memory", max(s.peak_rss_bytes for s in statistics), "bytes", note="peak of any node")
    report.record("folder", max(monitor.peak_disk.values()), "bytes", note="peak of any node")
    num_bytes = sum(s.dataset.num_trained_bytes for s in statistics[:2])
    report.record("trained", num_bytes, "bytes of text", note=f"{statistics[0].num_updates} updates")
    report_losses(report, late.folder.path, num_bytes)


def report_losses(report: Report, run: Path, num_bytes: int) -> None:
    """Score the run's model, a bigram model and `nano` on the same held-out text."""
    corpus = Corpus.load(PROSE)
    path = run.with_name("held_out.txt")
    text = write_held_out_text(path, corpus, HELD_OUT_BYTES)
    bigram = nats_to_bits(bigram_loss(corpus.train_text, ConcatenatedText([text])))
    report.record("loss.bigram", bigram, "bits per byte", note="fitted on the whole training split")
    for kind in ("float", "int8", "int4"):
        loss = spikemesh.evaluate(export(run, kind), path).bits_per_byte
        report.record(f"loss.{kind}", loss, "bits per byte", note=f"{len(text):,} held-out bytes")
    nano = run.with_name("nano")
    create_run(nano, "nano", {"train.budget_tokens": count_nano_tokens(corpus, num_bytes)}, "--data", PROSE)
    volunteer = NodeProcess(RunFolder(nano), [*LOCAL, "--data", str(PROSE)])
    with LocalSwarm([volunteer]):
        volunteer.start(str(nano))
        wait_until([volunteer], lambda: have_converged([volunteer.statistics()]))
    note = "one volunteer that trained on as many bytes as the whole swarm"
    report.record("loss.nano", spikemesh.evaluate(nano, path).bits_per_byte, "bits per byte", note=note)


def count_nano_tokens(corpus: Corpus, num_bytes: int) -> int:
    """Return the tokens in which `nano` reads `num_bytes`. Its tokens are shorter than those of a large preset."""
    family = load_preset("nano").family
    text = TokenizedText(corpus.train_text, add_tokenizer(family, corpus.train_text).tokenizer)
    return round(num_bytes / text.bytes_per_token)
