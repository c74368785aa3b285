"""Save what the dashboard shows while a node runs: its metrics log, the run's members and samples from the model.

The dashboard reads only the files in a node's folder. `run/join.py` starts one `Recorder` per node, which writes
`metrics.jsonl`, `curves.jsonl`, `members.json` and `model_sample.json`.

None of this is essential, so an error is logged and does not stop the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import msgspec

from spikemesh.errors import SpikemeshError
from spikemesh.notices import Code, Level, Notice
from spikemesh.run.admin.history import list_members
from spikemesh.run.monitor import members, model_sample
from spikemesh.run.monitor.agreement import AgreementTracker
from spikemesh.run.monitor.curves.recorder import CurveRecorder
from spikemesh.run.monitor.members import MemberList, read_json
from spikemesh.run.monitor.metrics_log import MetricsLogWriter
from spikemesh.run.session import NodeSession, Worker
from spikemesh.swarm.crdt import RecordSet, Replica
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.os_errors import skip_if_in_use

SAMPLE_PERIOD_S = 1.0
MEMBERS_PERIOD_S = 2.0
MODEL_PERIOD_S = 10.0

MAX_CPU_FRACTION = 0.01
"""The member list and the model sample are each saved less often if they would exceed this share of one core."""
LONE_CPU_FRACTION = 0.002
"""The same for a node without a network, whose whole run waits for that core."""


class Recorder:
    """Records a running node, and also logs to TensorBoard and to Weights & Biases if its options ask for that."""

    def __init__(self, session: NodeSession, worker: Worker | None) -> None:
        folder = session.folder.path
        self._folder = folder
        self._node = session.node
        self._model = session.model
        self._cpu_fraction = LONE_CPU_FRACTION if session.is_alone else MAX_CPU_FRACTION
        self._get_statistics = partial(session.statistics, worker)
        self._metrics_log = MetricsLogWriter(folder)
        self._agreement = AgreementTracker(session.node)
        self._curves = CurveRecorder(session, worker, self._logging_errors)
        self._member_list = read_json(folder / members.FILE_NAME, MemberList) or MemberList()
        self._refused_before = Counter(self._member_list.num_refused)
        self._listed_digest = b""  # These two hashes identify the records and the model that were last saved.
        self._sampled_digest = b""

    async def run(self) -> None:
        """Record until canceled, and then save the final state."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(_time_in_thread(self._curves.open_loggers))
                group.create_task(_repeat(self._refresh_member_list, MEMBERS_PERIOD_S, self._cpu_fraction))
                if self._node.ledger.num_coordinates <= model_sample.MAX_PARAMETERS:
                    group.create_task(_repeat(self._refresh_model_sample, MODEL_PERIOD_S, self._cpu_fraction))
                while True:
                    self._save_statistics()
                    await asyncio.sleep(SAMPLE_PERIOD_S)
        finally:
            self._save_statistics()
            self._save_member_list(self._node.ledger.records, self._start_member_list())
            self._curves.close()

    def _save_statistics(self) -> None:
        stats = self._get_statistics()
        with self._logging_errors("the metrics log"), skip_if_in_use():
            self._metrics_log.append(stats, self._agreement.sample())
        self._curves.record(stats)

    async def _refresh_member_list(self) -> float:
        records = self._node.ledger.records
        peers = self._start_member_list()
        return await _time_in_thread(lambda: self._save_member_list(records, peers))

    def _start_member_list(self) -> MemberList:
        """Return a list that lacks only the members. This reads state that only the event loop may touch."""
        node = self._node
        stats = self._get_statistics()
        refused = Counter({stats.id: stats.worker.num_unpublished if stats.worker else 0})
        screened = () if stats.aggregator is None else stats.aggregator.screened
        refused.update({guest.id: guest.num_rejected for guest in screened})
        return MemberList(
            num_refused=dict((self._refused_before + refused).most_common(256)),
            peer_names={peer.address.id.hex(): peer.name for peer in node.peers.confirmed() if peer.name},
        )

    def _save_member_list(self, records: RecordSet, peers: MemberList) -> None:
        listed = self._member_list.members if records.digest == self._listed_digest else list_members(records)
        with self._logging_errors("the list of members"):
            new = msgspec.structs.replace(peers, members=listed)
            if new != self._member_list:
                write_file_atomic(self._folder / members.FILE_NAME, msgspec.json.encode(new))
            self._member_list = new
            self._listed_digest = records.digest

    async def _refresh_model_sample(self) -> float:
        replica = self._node.ledger.replica
        worker = self._get_statistics().worker
        if replica.accumulator.digest == self._sampled_digest or (worker and worker.state == "paused"):
            return 0.0
        self._sampled_digest = replica.accumulator.digest
        return await _time_in_thread(lambda: self._save_model_sample(replica))

    def _save_model_sample(self, replica: Replica) -> None:
        if self._model.sample is None:
            return
        ledger = self._node.ledger
        accumulator = replica.accumulator
        with self._logging_errors("a sample of the model"):
            theta = ledger.materialize(accumulator)[:]
            num_updates = replica.records.num_trained_updates
            sample = self._model.sample(ledger.genesis, theta, accumulator.digest, num_updates)
            write_file_atomic(self._folder / model_sample.FILE_NAME, msgspec.json.encode(sample))

    @contextlib.contextmanager
    def _logging_errors(self, what: str, level: Level = "debug") -> Iterator[None]:
        try:
            yield
        except (SpikemeshError, OSError, ValueError, MemoryError, RuntimeError) as error:
            self._node.events.emit(Notice.failure(Code.RECORDING_FAILED, f"save {what}", error, level=level))


async def _repeat(task: Callable[[], Awaitable[float]], min_period_s: float, cpu_fraction: float) -> None:
    """Run `task` forever, starting after one period. It returns the CPU seconds that it has used."""
    cpu_s = 0.0
    while True:
        await asyncio.sleep(max(min_period_s, cpu_s / cpu_fraction))
        cpu_s = await task()


async def _time_in_thread(work: Callable[[], None]) -> float:
    """Run `work` in a thread and return its CPU seconds. If canceled, wait for it, because it uses the node's files."""

    def measure() -> float:
        start_s = time.thread_time()
        work()
        return time.thread_time() - start_s

    future = asyncio.ensure_future(asyncio.to_thread(measure))
    try:
        return await asyncio.shield(future)
    finally:
        await asyncio.wait([future])
