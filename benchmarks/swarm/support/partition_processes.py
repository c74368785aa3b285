"""Let real `spikemesh join` processes train without contact, and then meet again.

The sides of a partition run one after the other, so that they cannot hear of each other. Node 0 is the founder, and the
only sealer.
"""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.model.support.processes import COMMAND, LOCAL, count_rounds, create_run, wait_until
from benchmarks.swarm.support.tasks import Floats
from benchmarks.swarm.support.together import start_together
from spikemesh.lm.family import Family
from spikemesh.lm.presets import load_preset
from spikemesh.lm.registry import read_family
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.swarm.crdt.records import FULL_SHARE
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess

VISIT_S = 20.0
"""The least time for which a laptop is online."""


class Outcome(NamedTuple):
    """The merged weights of both sides at the end of a partition, and those of all nodes after it."""

    family: Family
    sides: list[Floats]
    healed: Floats
    num_sealed: int
    """The length of the history that the founder had sealed by the end of the partition."""
    num_averaged: int
    num_discarded: int


def cut_off_founder(num_others: int, shared_rounds: int, rounds_apart: int) -> Outcome:
    """Split the founder from all other workers, who have no sealer meanwhile."""
    with tempfile.TemporaryDirectory() as root:
        nodes = _create_nodes(Path(root), 1 + num_others)
        with LocalSwarm(nodes):
            start_together(nodes)
            _wait_for_round(nodes, shared_rounds)
        _meet(nodes)
        for side in (nodes[:1], nodes[1:]):
            _train(side, rounds_apart)
        sides = [read_merged_weights(node.folder.path).theta for node in nodes[:2]]
        num_sealed = len(read_records(nodes[0].folder.path).manifest.history)
        _meet(nodes)
        return _read_outcome(nodes, sides, num_sealed)


def share_bucket(shared_rounds: int, rounds_apart: int) -> Outcome:
    """Let two laptops take turns through a bucket, then train offline, and then visit the bucket again."""
    with tempfile.TemporaryDirectory() as root:
        bucket = Path(root) / "bucket"
        bucket.mkdir()
        nodes = _create_nodes(Path(root), 2, "--bucket", str(bucket))
        founder, friend = nodes
        _train([founder], shared_rounds // 2)
        ticket = subprocess.check_output([*COMMAND, "ticket", str(founder.folder.path)], text=True).strip()
        with LocalSwarm([friend]):
            friend.start(ticket)
            _wait_for_round([friend], shared_rounds - shared_rounds // 2)
        _visit_bucket(founder, len(read_records(friend.folder.path)))

        # With a file in its place, the bucket is unavailable instead of empty.
        moved = bucket.rename(bucket.with_name("away"))
        bucket.touch()
        for node in nodes:
            _train([node], rounds_apart)
        bucket.unlink()
        moved.rename(bucket)
        sides = [read_merged_weights(node.folder.path).theta for node in nodes]
        num_sealed = len(read_records(founder.folder.path).manifest.history)

        num_updates = _count_all_updates(nodes)
        _visit_bucket(founder, 0)
        _visit_bucket(friend, num_updates, may_wait=True)
        for node in nodes:
            _visit_bucket(node, num_updates)
        return _read_outcome(nodes, sides, num_sealed)


def _create_nodes(root: Path, count: int, *options: str) -> list[NodeProcess]:
    folders = [RunFolder(root / f"node{index}") for index in range(count)]
    budget_tokens = count * load_preset("nano").train.budget_tokens
    create_run(folders[0].path, "nano", {"train.budget_tokens": budget_tokens}, *options)
    return [
        NodeProcess(folder, [*LOCAL, *options, "--train", "--seed", str(index)]) for index, folder in enumerate(folders)
    ]


def _wait_for_round(nodes: Sequence[NodeProcess], round: int) -> None:
    wait_until(nodes, lambda: min(map(count_rounds, nodes)) >= round)


def _train(nodes: list[NodeProcess], num_rounds: int) -> None:
    """Run nodes until they have published `num_rounds` updates each, on average."""
    folder = nodes[0].folder.path
    num_updates = len(read_records(folder)) + num_rounds * len(nodes)
    with LocalSwarm(nodes):
        _start_in_contact(nodes)
        wait_until(nodes, lambda: len(read_records(folder)) >= num_updates)


def _start_in_contact(nodes: Sequence[NodeProcess]) -> None:
    """Restart nodes. Each gets a new port, so the others need a fresh ticket of the first."""
    nodes[0].start(str(nodes[0].folder.path))
    for node in nodes[1:]:
        node.start(nodes[0].wait_for_ticket())


def _without_training(node: NodeProcess) -> NodeProcess:
    return NodeProcess(node.folder, [*LOCAL, "--no-train"])


def _count_all_updates(nodes: Sequence[NodeProcess]) -> int:
    return len({record.id for node in nodes for record in read_records(node.folder.path)})


def _meet(nodes: Sequence[NodeProcess]) -> None:
    """Run all nodes without training, until they agree."""
    num_updates = _count_all_updates(nodes)
    idle = [_without_training(node) for node in nodes]

    def have_agreed() -> bool:
        all_records = [read_records(node.folder.path) for node in idle]
        first = all_records[0]
        return len(first) == num_updates and not first.waiting and all(records == first for records in all_records)

    with LocalSwarm(idle):
        _start_in_contact(idle)
        wait_until(idle, have_agreed)


def _visit_bucket(node: NodeProcess, num_updates: int, *, may_wait: bool = False) -> None:
    """Run a node without training, until it has `num_updates`, and has had time to upload its own."""
    idle = _without_training(node)
    start_time_s = time.time()

    def has_synced() -> bool:
        stats = idle.statistics()
        if stats is None or stats.time_s < start_time_s + VISIT_S:
            return False
        return stats.num_updates >= num_updates and (may_wait or not stats.num_waiting)

    with LocalSwarm([idle]):
        idle.start(str(node.folder.path))
        wait_until([idle], has_synced)


def _read_outcome(nodes: Sequence[NodeProcess], sides: list[Floats], num_sealed: int) -> Outcome:
    merged = [read_merged_weights(node.folder.path) for node in nodes]
    assert len({weights.digest for weights in merged}) == 1
    shares = [record.share for record in merged[0].records.iter_visible()]
    num_averaged = sum(0 < share < FULL_SHARE for share in shares)
    family = read_family(nodes[0].folder.read_genesis())
    return Outcome(family, sides, merged[0].theta, num_sealed, num_averaged, shares.count(0))
