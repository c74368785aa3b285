"""The parts `guest` and `billion` of the benchmark `gpu`: real nodes on the card, which meet over loopback."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import torch

from benchmarks.common.report import Report
from spikemesh.lm.data import Corpus
from spikemesh.lm.presets import read_preset
from spikemesh.lm.train import Trainer, plan_training
from spikemesh.lm.train.gpu.room import empty_cache
from spikemesh.lm.train.step import Batch
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from testbed.volunteers.card_run import DEVICE, CardRun, open_run

MIN_GUEST_SHARE = 0.9
BARE_S = 4.0
NUM_WARMUP_STEPS = 8

GUEST_CAP_BYTES = 15 * 10**9
AGGREGATOR_CAP_BYTES = 12 * 10**9
MAX_GUEST_HOST_BYTES = 12 * 10**9
MAX_AGGREGATOR_HOST_BYTES = 20 * 10**9
MAX_BILLION_TRAINING_S = 120.0
"""After this time, the run ends with the aggregates that it has, even if its first round is not complete."""


def measure_guest(report: Report, preset: str = "dense-85m", round_s: float = 60.0) -> None:
    """Compare a guest's speed over one whole round with that of a step which does nothing else."""
    with open_run("guest", preset, {"outer.round_s": round_s}, num_guests=1, corpus_bytes=100_000_000) as run:
        [guest] = run.guests
        with ThreadPoolExecutor(1) as thread:
            starting = thread.submit(run.start)
            first_loss_bpb = run.measure_loss()
            bare = BareStep(run.aggregator.folder)
            starting.result()
        bare_tokens_per_s = bare.measure_tokens_per_s()
        plan = bare.trainer.plan
        run.note(f"the bare step trains {bare_tokens_per_s:,.0f} tokens a second")
        del bare
        release_card()

        # From its first aggregate on, the guest does all that a round asks of it.
        run.set_paused(False)
        run.wait_until("the guest has an aggregate", lambda: run.count_aggregates() > 0)
        start_s = run.statistics[guest.name].time_s
        start_tokens = run.count_tokens(guest)
        start_aggregates = run.count_aggregates()
        run.wait_until("a round has passed", lambda: run.statistics[guest.name].time_s >= start_s + round_s)
        tokens_per_s = (run.count_tokens(guest) - start_tokens) / (run.statistics[guest.name].time_s - start_s)

        note = (
            f"of the bare step's speed, with `{preset}` over one round of {round_s:.0f} s. The guest does not "
            "yield to other programs. Its aggregator uses the same card"
        )
        report.at_least("guest.share", tokens_per_s / bare_tokens_per_s, "share", target=MIN_GUEST_SHARE, note=note)
        report.record("guest.speed", tokens_per_s, "tokens/s", note="with reading text, sending and merging")
        report.record("guest.bare_speed", bare_tokens_per_s, "tokens/s", note=f"on batches in memory; {plan}")
        # The round's last aggregate may be a moment late.
        target = run.aggregator.folder.read_genesis().num_fragments - 1
        num_aggregates = run.count_aggregates() - start_aggregates
        report.at_least("guest.aggregates", num_aggregates, "aggregates", target=target, note="merged in that round")
        finish(report, "guest", run, first_loss_bpb, round_s)


def measure_billion(report: Report, preset: str = "dense-1b", round_s: float = 40.0) -> None:
    """Have two guests train one round together, each on a part of the card that is as large as a T4."""
    overrides = {"outer.round_s": round_s, "train.warmup_steps": 8}  # The run has only a few steps.
    caps = {"guest_cap_bytes": GUEST_CAP_BYTES, "aggregator_cap_bytes": AGGREGATOR_CAP_BYTES}
    with open_run("billion", preset, overrides, num_guests=2, corpus_bytes=20_000_000, **caps) as run:
        run.patience_s *= 2
        with ThreadPoolExecutor(1) as thread:
            starting = thread.submit(run.start)
            first_loss_bpb = run.measure_loss()
            release_card()
            starting.result()
        run.set_paused(False)
        num_fragments = run.aggregator.folder.read_genesis().num_fragments
        deadline_s = time.monotonic() + MAX_BILLION_TRAINING_S

        def is_over() -> bool:
            return run.count_aggregates() >= (num_fragments if time.monotonic() < deadline_s else 1)

        run.wait_until("training is over", is_over)
        note = f"of `{preset}`, which has {num_fragments} fragments"
        report.at_least("billion.aggregates", run.count_aggregates(), "aggregates", target=num_fragments, note=note)
        for guest in run.guests:
            report.at_least(f"billion.{guest.name}.tokens", run.count_tokens(guest), "tokens", target=1, note="trained")
        for node in run.nodes:
            peaks = run.read_peaks(node)
            is_guest = node in run.guests
            cap_bytes = GUEST_CAP_BYTES if is_guest else AGGREGATOR_CAP_BYTES
            note = f"the peak that torch has reserved, under a cap of {cap_bytes / 1e9:.0f} GB"
            report.record(f"billion.{node.name}.card", peaks.card_bytes, "bytes", note=note)
            target = MAX_GUEST_HOST_BYTES if is_guest else MAX_AGGREGATOR_HOST_BYTES
            note = "the peak of main memory without mapped files, which includes a pause before training"
            report.at_most(f"billion.{node.name}.memory", peaks.host_bytes, "bytes", target=target, note=note)
        finish(report, "billion", run, first_loss_bpb, round_s)


def finish(report: Report, part: str, run: CardRun, first_loss_bpb: float, round_s: float) -> None:
    """End the run, and report whether its nodes have one model, which has learned."""
    digests = run.finish()
    report.at_most(f"{part}.digests", len(digests), "distinct", target=1, note=f"of {len(run.nodes)} nodes")
    note = "the aggregator's rounds over those of the run. It stretches them after two slow rounds"
    report.record(f"{part}.stretch", run.longest_round_s / round_s, "ratio", note=note)
    guests = [run.statistics[guest.name].guest for guest in run.guests]
    num_unused = sum(
        guest.num_unused_tokens - guest.unused_tokens.get("finished", 0) for guest in guests if guest is not None
    )
    report.record(f"{part}.unused", num_unused, "tokens", note="that were rejected or lost")
    for point in run.statistics[run.aggregator.name].validation_curve[-1:]:
        note = f"the aggregator's last point, after {point.num_tokens:,} tokens"
        report.record(f"{part}.validation", point.bits_per_byte, "bits per byte", note=note)
    report.record(f"{part}.first_loss", first_loss_bpb, "bits per byte", note="on held-out Python sources")
    note = "of the merged model, which must be a hundredth lower"
    target = round(0.99 * first_loss_bpb, 3)
    report.at_most(f"{part}.loss", run.measure_loss(), "bits per byte", target=target, note=note)


class BareStep:
    """The training step of the run in `folder`, with the plan that a guest would choose. It is warmed up."""

    def __init__(self, folder: RunFolder) -> None:
        preset = read_preset(folder.read_genesis())
        plan = plan_training(preset.family, preset.train, device=DEVICE, has_mirror=False)
        weights = read_merged_weights(folder.path).theta
        text = Corpus.load(None).train_text
        self.trainer = Trainer(*preset, weights, text, seed=0, plan=plan, in_background=False)
        self._batches = []
        for _ in range(NUM_WARMUP_STEPS):
            tokens, resets = map(torch.from_numpy, self.trainer.batches.read_batch())
            self._batches.append(Batch(tokens, resets if preset.train.tbptt_sequences > 1 else None))
        self._run_batches()

    def _run_batches(self) -> int:
        """Take a step on each batch, wait for the device, and return the number of tokens."""
        lr = self.trainer.train_config.learning_rate / 10
        num_tokens = sum(self.trainer.step.run(batch, lr).num_tokens for batch in self._batches)
        if DEVICE == "cuda":
            torch.cuda.synchronize()
        return num_tokens

    def measure_tokens_per_s(self) -> float:
        self._run_batches()  # An idle card has lowered its clock.
        start_s = time.perf_counter()
        num_tokens = 0
        while time.perf_counter() - start_s < BARE_S:
            num_tokens += self._run_batches()
        return num_tokens / (time.perf_counter() - start_s)


def release_card() -> None:
    if DEVICE == "cuda":
        empty_cache()
