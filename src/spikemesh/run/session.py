"""`NodeSession`, which holds the parts of a running node, and writes its status into its folder.

`startup.open_node` builds the session, and `join.py` runs its tasks. Other processes, such as `spikemesh status` and
the dashboard, learn the node's state from `status.json`, which the session rewrites twice a second. It also saves the
peers' addresses, so that the node can restart without a ticket.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import shutil
from dataclasses import dataclass
from typing import Protocol

import msgspec
from blake3 import blake3

from spikemesh.errors import StoreError
from spikemesh.notices import Code, Notice
from spikemesh.run.config.limits import LiveConfig
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.costs.traffic import TrafficMeter
from spikemesh.run.download.initial_weights import Tensors
from spikemesh.run.folder import DAMAGED, RunFolder
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.monitor.announcer import Announcer
from spikemesh.run.monitor.collect import collect_statistics
from spikemesh.run.monitor.curves.points import Point
from spikemesh.run.monitor.relay import RelayMonitor
from spikemesh.run.monitor.sealing import SealingMonitor
from spikemesh.run.monitor.site_problems import read_site_problems
from spikemesh.run.monitor.statistics import DatasetStatistics, NodeStatistics, WorkerStatistics
from spikemesh.run.restore.keeper import RestoreKeeper
from spikemesh.run.restore.points import list_points
from spikemesh.run.restore.set_aside import describe_catching_up
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.node import Node
from spikemesh.utils.files.os_errors import BRIEF_WAIT_S, skip_if_in_use
from spikemesh.utils.units import format_count

STATUS_PERIOD_S = 0.5
LAST_STATUS_WAIT_S = 2.0
"""How long a stopping node waits for a reader of `status.json`, since no later write would make up for this one."""


class Worker(Protocol):
    """The part of a node that trains, which `spikemesh.diloco` implements. Its methods run in the node's event loop."""

    async def run(self) -> None:
        """Train until the run's budget is spent. If canceled, save the training state first."""

    async def wait_until_unfinished(self) -> None:
        """After `run`, wait until there is something to train again."""

    def close(self) -> None:
        """End the work in the background. The node will not call `run` again."""

    def statistics(self) -> WorkerStatistics:
        """Return the progress of training and its current problems."""

    def take_points(self) -> list[Point]:
        """Return the points of the curves that training has measured since the last call."""

    @property
    def dataset(self) -> DatasetStatistics | None:
        """How much of its dataset the worker has seen, or None if it does not know its dataset."""


@dataclass(frozen=True, kw_only=True)
class NodeSession:
    """A running node together with its folder, its config and the run's initial weights."""

    folder: RunFolder
    config: NodeConfig
    live_config: LiveConfig
    """`config` with the limits that the owner has changed since the start."""
    model: ModelFunctions
    node: Node
    initial_weights: Tensors
    last_stats: NodeStatistics | None
    """The statistics from when the node last stopped, or None at its first start."""
    relay: RelayMonitor
    sealing: SealingMonitor
    restore_keeper: RestoreKeeper
    meter: TrafficMeter
    deadline_s: float | None
    """The value of `Clock.boottime_s()` at which the node stops. None means no time limit."""
    is_alone: bool = False
    """Whether the node has no network, as in `spikemesh train`."""

    def statistics(self, worker: Worker | None = None) -> NodeStatistics:
        return msgspec.structs.replace(
            collect_statistics(self.node, self.last_stats),
            worker=None if worker is None else worker.statistics(),
            dataset=(worker and worker.dataset) or self.last_dataset,
            loss_unit=self.model.loss_unit,
            can_generate=self.model.sample is not None,
            sealing=self.sealing.statistics(),
            hold=self._get_hold(),
            site_notices=read_site_problems(self.folder.path),
            exit_in_s=self.exit_in_s,
            free_bytes=shutil.disk_usage(self.folder.path).free,
            max_mbit=self.config.max_mbit,
            month_bytes=self.meter.month_bytes,
            monthly_limit_bytes=self.meter.limit_bytes,
            unreachable_relay=self.relay.unreachable,
            uses_public_relays=self.relay.relays.is_public,
            restore_point_numbers=tuple(point.number for point in list_points(self.folder.path)),
            damaged_restore_points=self.restore_keeper.damaged_numbers,
        )

    @property
    def last_dataset(self) -> DatasetStatistics | None:
        """How much of its dataset the node had seen when it last stopped."""
        return None if self.last_stats is None else self.last_stats.dataset

    @property
    def exit_in_s(self) -> float | None:
        """The seconds until the time limit, or None if there is no limit."""
        return None if self.deadline_s is None else max(0.0, self.deadline_s - self.node.clock.boottime_s())

    def derive_data_seed(self, step: int = 0) -> int:
        """Return a seed for the order of the training data, which differs between the workers of a swarm.

        It has 30 bits, so that adding a rank or a pass number to it cannot overflow int32.

        Args:
            step: The step at which a loop resumes, if that loop would otherwise start again at its first batch.
        """
        genesis = self.node.ledger.genesis
        if self.is_alone and not genesis.ancestry:
            return 0
        # Trials that continue the same weights read the same batches, but not those that the weights were trained on.
        source = genesis.init_hash if self.is_alone else self.node.ledger.run_id + self.node.id
        digest = blake3(source + step.to_bytes(8)).digest(4)
        return int.from_bytes(digest) >> 2

    def _get_hold(self) -> Notice | None:
        if self.folder.is_catching_up:
            return describe_catching_up(self.folder, self.node.ledger.records)
        return self.node.ledger.hold

    async def report_catching_up(self) -> None:
        """If the node has set a damaged state aside, say so, and keep its status current until it has caught up."""
        if not self.folder.is_catching_up:
            return
        self.node.events.emit(describe_catching_up(self.folder))
        while self.folder.is_catching_up:
            self.write_status(None)
            await asyncio.sleep(STATUS_PERIOD_S)
        text = f"this node continues after the damage, with {format_count(len(self.node.ledger.records), 'update')}"
        hint = f"It no longer needs {self.folder.path / DAMAGED}."
        self.node.events.emit(Notice.info(Code.CAUGHT_UP_AFTER_DAMAGE, text, hint=hint))

    async def wait_before_training(self, delay_s: float) -> None:
        """After a failure, free the old trainer's memory, and keep the status current for `delay_s`."""
        gc.collect()  # A trainer and its learner refer to each other.
        async with give_up_after(delay_s):
            await self.write_status_forever(None)

    async def write_status_forever(self, worker: Worker | None) -> None:
        """Call `write_status` periodically and once more on exit, and announce changes such as low disk space.

        `worker` is the part of the node that trains, or None if the node does not train.
        """
        announcer = Announcer(self.folder.path, self.last_stats)
        try:
            while True:
                for event in announcer.poll(self.write_status(worker)):
                    self.node.events.emit(event)
                await asyncio.sleep(STATUS_PERIOD_S)
        finally:
            self.write_status(worker, wait_s=LAST_STATUS_WAIT_S)

    def write_status(self, worker: Worker | None, *, wait_s: float = BRIEF_WAIT_S) -> NodeStatistics:
        """Update `status.json` and `peers.json`, and return the statistics. Skip a file that is held for `wait_s`."""
        stats = self.statistics(worker)
        with skip_if_in_use(wait_s):
            self.folder.write_statistics(stats)
        with skip_if_in_use(wait_s):
            self.save_peers()
        return stats

    def save_peers(self) -> None:
        contacts = self.node.peers.list_contacts()
        addresses = tuple(peer.own_address for peer in contacts if peer.own_address is not None)
        proofs = {peer.address.id: peer.proof for peer in contacts if peer.proof is not None}
        if addresses and (addresses != self.folder.read_peers() or proofs != self.folder.read_peer_proofs()):
            self.folder.write_peers(addresses, proofs)

    def report_stop(self) -> None:
        """Emit the event by which the dashboard tells a clean stop from a crash."""
        replica = self.node.ledger.replica
        num_updates = replica.records.num_trained_updates
        digest = replica.digest.hex()
        text = f"stopped with {num_updates} updates, digest {digest}"
        self.node.events.emit(Notice.info(Code.NODE_STOPPED, text, num_updates=num_updates, digest=digest))


def replace_old_status(session: NodeSession) -> None:
    """If the node stops before it has written its status, write one that keeps the last start's training figures."""
    last_stats = session.last_stats
    with contextlib.suppress(StoreError, OSError):  # Do not mask the error that has stopped the node.
        if session.folder.read_statistics() != last_stats:
            return
        stats = session.statistics()
        if last_stats is not None:
            stats = msgspec.structs.replace(stats, worker=last_stats.worker)
            if stats.num_removed != last_stats.num_removed:
                stats = _drop_removed_training(stats, session.node)
            if stats.worker is not None and stats.worker.state == "done" and stats.progress < 1:
                stats = msgspec.structs.replace(stats, worker=msgspec.structs.replace(stats.worker, state="starting"))
        session.folder.write_statistics(stats)


def _drop_removed_training(stats: NodeStatistics, node: Node) -> NodeStatistics:
    """Return `stats` without the rounds and the losses that describe the model from before a removal of updates."""
    records = node.ledger.records
    worker = stats.worker
    if worker is not None:
        latest = records.get_latest(node.id)
        worker = msgspec.structs.replace(
            worker,
            round=0 if latest is None else latest.round,
            loss=None,
            held_out_loss=None,
            metrics={},
            notices=(),
        )
    dataset = stats.dataset
    if dataset is not None:
        num_untouched = min((removal.start for removal in records.manifest.body.removals), default=0)
        curve = tuple(point for point in dataset.loss_curve_nats if point.num_updates <= num_untouched)
        dataset = msgspec.structs.replace(dataset, loss_curve_nats=curve)
    return msgspec.structs.replace(stats, worker=worker, dataset=dataset)
