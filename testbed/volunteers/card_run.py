"""A short public run whose nodes share this machine's GPU, or its CPU if it has none.

The guests do not yield to other programs, because the other nodes
would count as such. The nodes' logs, their last statistics and a timeline remain in `build/gpu/NAME`.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
import numpy as np
import torch

from spikemesh.lm.data import TokenizedText
from spikemesh.lm.data.batches import take_eval_sequences
from spikemesh.lm.family import load_module
from spikemesh.lm.presets import load_preset, read_preset
from spikemesh.lm.train import DevicePlan
from spikemesh.lm.train.evaluation import evaluate_loss
from spikemesh.lm.train.step import DeviceModel
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import Pause, write_pause
from spikemesh.ui.demo.processes import NodeProcess
from spikemesh.utils.units import format_bytes, nats_to_bits
from testbed.volunteers.metered_node import Peaks
from testbed.volunteers.public_run import create_key, get_python, run_command

LOGS = Path(__file__).parents[2] / "build" / "gpu"
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"

BUDGET_TOKENS = 10**11
"""An update counts for at most a 64th of the budget, which must not hold a fast guest back."""

HELD_OUT_BYTES = 200_000
NUM_SCORED_SEQUENCES = 32
SHARD_BYTES = 4_000_000
MAX_DOCUMENT_CHARS = 50_000
MAX_READING_S = 8.0
"""A slow disk gives a smaller corpus."""

POLL_S = 0.25
TIMELINE_PERIOD_S = 2.0
PATIENCE_S = 120.0
"""A card's time is too precious to wait long for a run that is stuck."""


def write_corpus(folder: Path, max_bytes: int) -> str:
    """Fill `folder` with the installed Python sources, in a random order. Return further ones, which are held out."""
    roots = Path(torch.__file__).parents[1], Path(sysconfig.get_path("stdlib"))
    paths = sorted({path for root in roots for path in root.rglob("*.py")})
    random.Random(0).shuffle(paths)
    documents = (path.read_text("utf-8", errors="ignore")[:MAX_DOCUMENT_CHARS] for path in paths)
    held_out = ""
    while len(held_out) < HELD_OUT_BYTES:
        held_out += next(documents)[:4000]
    folder.mkdir()
    num_bytes = 0
    deadline_s = time.monotonic() + MAX_READING_S
    for document in filter(None, documents):
        with (folder / f"{num_bytes // SHARD_BYTES:03}.jsonl").open("a") as shard:
            num_bytes += shard.write(json.dumps({"text": document}) + "\n")
        if num_bytes > max_bytes or (num_bytes > SHARD_BYTES and time.monotonic() > deadline_s):
            break
    return held_out


class CardRun:
    """One aggregator that does not train, and its guests. Get one from `open_run`.

    Attributes:
        statistics: The latest of each node that has reported any, by its name.
        longest_round_s: The longest rounds that the aggregator has announced.
        held_out: Text that is not in the run's dataset.
        patience_s: The limit for each wait.
    """

    def __init__(self, logs: Path, aggregator: NodeProcess, guests: list[NodeProcess]) -> None:
        self.aggregator = aggregator
        self.guests = guests
        self.nodes = [aggregator, *guests]
        self.statistics: dict[str, NodeStatistics] = {}
        self.longest_round_s = 0.0
        self.held_out = ""
        self.patience_s = PATIENCE_S
        self._logs = logs
        self._start_s = time.monotonic()
        self._sampled_at_s = 0.0

    def note(self, text: str) -> None:
        with (self._logs / "timeline.log").open("a") as timeline:
            timeline.write(f"{time.monotonic() - self._start_s:6.1f} s  {text}\n")

    def start(self) -> None:
        """Start all nodes, and wait until the guests could train. They are paused."""
        founder = self.aggregator.folder.path
        self.aggregator.start(str(founder))
        self.wait_until("the aggregator listens", self.aggregator.folder.ticket_path.exists)
        for guest in self.guests:
            key = create_key(guest.folder.path)
            write_pause(guest.folder.path, Pause(time.time()))
            run_command("admin invite", founder, guest.name, "--guest", key)
            guest.start(self.aggregator.wait_for_ticket())

        def has_trainer(guest: NodeProcess) -> bool:
            return guest.name in self.statistics and self.statistics[guest.name].worker is not None

        self.wait_until("the guests are ready", lambda: all(map(has_trainer, self.guests)))

    def set_paused(self, is_paused: bool) -> None:
        self.note("pausing the guests" if is_paused else "letting the guests train")
        for guest in self.guests:
            write_pause(guest.folder.path, Pause(time.time()) if is_paused else None)

    def wait_until(self, goal: str, condition: Callable[[], bool]) -> None:
        """Keep `statistics` and the timeline current until `condition` holds. Raise an error if a node exits."""
        deadline_s = time.monotonic() + self.patience_s
        while True:
            self._poll()
            if condition():
                self.note(goal)
                return
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"waited in vain until {goal}; see {self._logs}")
            time.sleep(POLL_S)

    def count_aggregates(self) -> int:
        """Return the number of aggregates that all nodes have."""
        return min(node.num_aggregates for node in self.statistics.values())

    def count_tokens(self, guest: NodeProcess) -> int:
        worker = self.statistics[guest.name].worker
        return 0 if worker is None else worker.num_tokens

    def finish(self) -> set[str]:
        """Kill the nodes at a moment when they have merged the same updates. Return the digests of their models."""

        def are_level() -> bool:
            nodes = self.statistics.values()
            is_merging = any(node.signers_missing_deltas for node in nodes)
            return len({(node.set_digest, node.num_updates) for node in nodes}) == 1 and not is_merging

        self.wait_until("the nodes have the same updates", are_level)
        for node in reversed(self.nodes):
            node.kill()  # A clean stop would spend its time on saving the training state.
        return {node.digest for node in self.statistics.values()}

    def measure_loss(self) -> float:
        """Return the loss of the aggregator's model on the held-out text, in bits per byte."""
        family, train, _ = read_preset(self.aggregator.folder.read_genesis())
        text = TokenizedText(np.frombuffer(self.held_out.encode(), np.uint8), family.tokenizer)
        sequences = take_eval_sequences(text, num_sequences=NUM_SCORED_SEQUENCES, seq_len=train.seq_len)
        module = load_module(family, read_merged_weights(self.aggregator.folder.path).theta)
        model = DeviceModel(family, module, DevicePlan(device=DEVICE, micro_batch=8))
        loss_bpb = nats_to_bits(evaluate_loss(model, sequences))
        self.note(f"the model's loss is {loss_bpb:.3f} bits per byte")
        return loss_bpb

    def read_peaks(self, node: NodeProcess) -> Peaks:
        return msgspec.json.decode(node.folder.path.with_suffix(".peaks").read_bytes(), type=Peaks)

    def _poll(self) -> None:
        for node in self.nodes:
            node.check()
            if (statistics := node.statistics()) is not None:
                self.statistics[node.name] = statistics
                if statistics.aggregator is not None:
                    self.longest_round_s = max(self.longest_round_s, statistics.aggregator.round_s)
        if time.monotonic() - self._sampled_at_s >= TIMELINE_PERIOD_S:
            self._sampled_at_s = time.monotonic()
            for node in self.nodes:
                if node.name in self.statistics:
                    self._sample(node, self.statistics[node.name])

    def _sample(self, node: NodeProcess, statistics: NodeStatistics) -> None:
        (self._logs / f"{node.name}.json").write_bytes(msgspec.json.encode(statistics))
        peaks = self.read_peaks(node)
        parts = [f"  {node.name}: {statistics.num_aggregates} aggregates, digest {statistics.digest:.8}"]
        if worker := statistics.worker:
            state = worker.pause_reason.text if worker.pause_reason else worker.state
            parts.append(f"step {worker.step}, loss {worker.loss or 0:.3f}, {state}")
        if guest := statistics.guest:
            parts.append(f"{guest.describe_sum()} {guest.last_reason}".strip())
        if aggregator := statistics.aggregator:
            parts.append(aggregator.outage or f"{aggregator.num_queued} queued, rounds of {aggregator.round_s:.0f} s")
        parts.append(f"peaks {format_bytes(peaks.card_bytes)} on the card and {format_bytes(peaks.host_bytes)}")
        parts.append(f"{format_bytes(statistics.free_bytes or 0)} of disk free")
        self.note("; ".join(parts))


@contextmanager
def open_run(
    name: str,
    preset: str,
    overrides: Mapping[str, object],
    *,
    num_guests: int,
    corpus_bytes: int,
    guest_cap_bytes: int = 0,
    aggregator_cap_bytes: int = 0,
) -> Iterator[CardRun]:
    """Create a run, whose nodes have not started yet. The caps limit their memory on the card, unless they are 0."""
    logs = LOGS / name
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    # A node's folder grows to about 24 bytes per parameter. With a billion, one disk may not hold all of them.
    folder_bytes = 24 * load_preset(preset, overrides).family.num_parameters
    free_bytes = {disk: shutil.disk_usage(disk).free for disk in (logs, Path("/dev/shm")) if disk.exists()}

    with ExitStack() as stack:
        corpus = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=logs)), "code")

        def make_node(node_name: str, cap_bytes: int, *options: str) -> NodeProcess:
            disk = logs if free_bytes[logs] > folder_bytes else max(free_bytes, key=free_bytes.__getitem__)
            free_bytes[disk] -= folder_bytes
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=disk)))
            path = home / node_name
            path.with_suffix(".log").symlink_to(logs / f"{node_name}.log")
            # As on separate machines, no node knows of the others' claims on the card.
            python = "env", f"XDG_DATA_HOME={home}", *get_python(path)
            program = *python, "-m", "testbed.volunteers.metered_node", str(path.with_suffix(".peaks")), str(cap_bytes)
            threads = max(1, (os.cpu_count() or 1) // 4)
            local = "--bind=127.0.0.1:0", "--relay=none", f"--device={DEVICE}", f"--threads={threads}"
            settings = "--set=yield-gpu=false", "--set=restore-gb=0", "--set=dashboard=false"
            node = NodeProcess(RunFolder(path), [*local, *settings, *options], program)
            stack.callback(node.kill)
            return node

        guests = [make_node(f"guest{index}", guest_cap_bytes, f"--data={corpus}") for index in range(num_guests)]
        run = CardRun(logs, make_node("aggregator", aggregator_cap_bytes, "--no-train"), guests)
        run.held_out = write_corpus(corpus, corpus_bytes)
        run.note("the text is written")
        options = "--public", "--relay=none", "--link=10000/10000", "--accept-data"
        model = f"--preset={preset}", *(f"--set={key}={value}" for key, value in overrides.items())
        folder = run.aggregator.folder.path
        output = run_command("init", folder, f"--data={corpus}", f"--tokens={BUDGET_TOKENS}", *options, *model)
        (logs / "init.log").write_text(output)
        run.note("the run is created")
        yield run
