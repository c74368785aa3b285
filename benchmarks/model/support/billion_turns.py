"""The part `dense_1b` of the benchmark `billion`: a guest and an aggregator take turns, each in a process of its own.

One machine cannot hold both, so files take the network's place. Both sides use the product's trainer, ledger, screening
and scoring, but no node.
"""

from __future__ import annotations

import multiprocessing
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from os import getpid
from pathlib import Path
from typing import TypeVar

from msgspec.structs import replace

from benchmarks.common.report import Report
from benchmarks.model.support.processes import SAMPLE_S, create_run, read_private_bytes, report_estimate
from spikemesh.diloco.outer.result import Participation
from spikemesh.lm.data import Corpus
from spikemesh.lm.plan.aggregator import estimate_aggregator_host_bytes
from spikemesh.lm.presets import read_preset
from spikemesh.lm.public import make_screening_model
from spikemesh.lm.train import DevicePlan, Trainer
from spikemesh.lm.train.memory import estimate_cpu_worker_bytes, estimate_screening_bytes
from spikemesh.lm.validation import make_scorer
from spikemesh.public.fragments import split_model
from spikemesh.public.guest.sending import FragmentSender
from spikemesh.public.screening.cohort import Submitted
from spikemesh.public.screening.screening import Screening
from spikemesh.public.signs import read_signs
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.download.initial_weights import InitialWeights
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import load_identity
from spikemesh.run.startup import load_ledger
from spikemesh.swarm.codec import sign_record
from spikemesh.swarm.ledger.chunks import MAX_AGGREGATOR_BYTES
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from spikemesh.utils.progress import SILENT
from spikemesh.utils.system.memory import release_freed_memory
from spikemesh.utils.units import nats_to_bits
from testbed.simulator.fixtures import make_update

Result = TypeVar("Result")

TEXT = Path(sysconfig.get_path("stdlib")) / "asyncio"
NUM_STEPS = 2
SEQ_LEN = 256
TRAIN = {
    "train.batch_size": 2,
    "train.seq_len": SEQ_LEN,
    "train.inner_steps": NUM_STEPS,
    "train.warmup_steps": NUM_STEPS,
}
PLAN = DevicePlan(micro_batch=1)
CONFIG = NodeConfig(device="cpu", train=False, eval_data=str(TEXT))


def run_turns(report: Report, preset: str) -> None:
    preset = report.arguments.preset or preset
    with tempfile.TemporaryDirectory(prefix="billion-") as root:
        path = Path(root) / "run"
        create_run(path, preset, TRAIN, "--data", TEXT, "--public")
        configs = read_preset(RunFolder(path).read_genesis())
        family, train, _ = configs
        report.record("parameters", family.num_parameters, "trainable parameters", note=preset)
        before = _take_turn(report, "scoring", _score, path)

        num_tokens = _take_turn(report, "guest", _train, path, estimate_cpu_worker_bytes(family, train))
        update_bytes = sum(file.stat().st_size for file in Path(root).glob("*.signs"))
        report.record("update", update_bytes, "bytes", note=f"after {num_tokens} tokens in {NUM_STEPS} steps")

        # `plan` assumes a GPU. Here, the model and its gradient are in main memory too.
        estimate = estimate_aggregator_host_bytes(configs, 1) + estimate_screening_bytes(family, train, PLAN)
        shortest_step = _take_turn(report, "aggregator", partial(_aggregate, num_tokens=num_tokens), path, estimate)
        report.record("step", shortest_step, "of the whole outer step", note="the shortest of any fragment")
        after = _take_turn(report, None, _score, path)
    report.record("loss.before", before, "bits per byte", note="validation set")
    report.at_most("loss.after", after, "bits per byte", target=round(before - 0.001, 4), note="validation set")


def _take_turn(
    report: Report, name: str | None, turn: Callable[[Path], Result], path: Path, estimate: int | None = None
) -> Result:
    """Return `turn(path)` from a new process. If it has a `name`, report its time and its memory."""
    start_s = time.perf_counter()
    peak_bytes = 0
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        pid = process.submit(getpid).result()
        future = process.submit(turn, path)
        while wait([future], SAMPLE_S).not_done:
            peak_bytes = max(peak_bytes, read_private_bytes(pid))
    result = future.result()
    if name is not None:
        report.record(f"{name}.seconds", time.perf_counter() - start_s, "s", note="on a CPU")
        report.record(f"{name}.memory", peak_bytes, "bytes", note="peak private memory, with the model on the CPU")
    if estimate is not None:
        report_estimate(report, f"{name}.memory", peak_bytes, estimate)
    return result


@contextmanager
def _open_ledger(path: Path) -> Iterator[Ledger]:
    genesis = RunFolder(path).read_genesis()
    with Store.open(path) as store:
        yield load_ledger(store, genesis, InitialWeights(store, genesis), CONFIG)


def _score(path: Path) -> float:
    with _open_ledger(path) as ledger:
        score = make_scorer(ledger.genesis, RunFolder(path))
        return nats_to_bits(score(ledger.materialize(ledger.replica.accumulator), SILENT))


def _train(path: Path) -> int:
    """Train one round, save the signs of each fragment beside the run, and return the number of tokens."""
    with _open_ledger(path) as ledger:
        genesis = ledger.genesis
        trainer = Trainer(
            *read_preset(genesis),
            ledger.materialize(ledger.replica.accumulator),
            Corpus.load(TEXT).train_text,
            seed=0,
            fixed_point_exponent=genesis.fixed_point_exponent,
            plan=PLAN,
            scratch_folder=path,
        )
        trainer.train(NUM_STEPS, progress=0.0)
        learner = trainer.learner
        sender = FragmentSender(split_model(genesis.tensors, genesis.num_fragments))
        alone = Participation(num_workers=1, staleness=0)
        for index in range(genesis.num_fragments):
            is_last = index == genesis.num_fragments - 1
            snapshot = learner.end_round(alone) if is_last else learner.interrupt_round(alone)
            result = learner.compute_update(snapshot, partial(sender.compress, learner.outer, index=index))
            path.with_name(f"{index}.signs").write_bytes(result.delta)
        return result.num_tokens


def _aggregate(path: Path, num_tokens: int) -> float:
    """Close a cohort for each of the guest's fragments, and merge its aggregate. Return the shortest step's length."""
    with _open_ledger(path) as ledger:
        genesis = ledger.genesis
        ledger.sums.pool.max_compressed_bytes = MAX_AGGREGATOR_BYTES  # As in its node.
        fragments = split_model(genesis.tensors, genesis.num_fragments)
        screening = Screening(
            make_screening_model(genesis, CONFIG, is_aggregator=True),
            fragments=fragments,
            fixed_point_exponent=genesis.fixed_point_exponent,
            scratch_folder=path,
        )
        founder = load_identity(RunFolder(path))
        lengths = []
        for fragment in fragments:
            signs = path.with_name(f"{fragment.index}.signs").read_bytes()
            sent, _ = make_update(1, 1, invite=None, fragment=fragment.index)  # Screening reads its key and its number.
            submitted = Submitted(sent.body, read_signs(signs, num_coordinates=fragment.num_coordinates), num_tokens)
            theta = ledger.materialize(ledger.replica.accumulator)
            closed = screening.close_cohort([submitted], theta, num_aggregators=1, progress=0.0)
            assert closed.entries, f"the fragment {fragment.index} was rejected: {closed.rejections}"
            lengths.append(closed.step_length)

            draft, _ = make_update(0, fragment.index + 1, delta=bytes(closed.delta), invite=None, run_id=ledger.run_id)
            record = sign_record(replace(draft.body, signer=founder.id), founder.private_key)
            merged = ledger.insert([record], {record.body.delta_hash: closed.delta})
            assert merged
            del closed
            release_freed_memory()
        return min(lengths)
