"""A run of real processes outlives its admin's folder and key. The test takes three minutes, mostly for waiting.

The nodes have a fake trainer that needs no torch, the smallest disk budget, and the usual waits between seals.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

import spikemesh
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.swarm.identity import Identity
from spikemesh.ui.demo.processes import LocalSwarm
from testbed.simulator.fixtures import make_delta, peer_id
from testbed.volunteers.join import create_fake_run
from testbed.volunteers.processes import ControlledVolunteer, wait_for
from tests.run.moderated import BOB, add_update, set_options

pytestmark = pytest.mark.long

NUM_BUDGETS = 3
FEW_ROUNDS = 2


class Volunteer(ControlledVolunteer):
    num_allowed_rounds = 0
    """How many rounds the current process may run in total."""

    def set_seed(self, seed: int) -> None:
        """Choose the seed for the next start."""
        self._options[self._options.index("--set") + 1] = f"seed={seed}"


def make_node(root: Path, name: str, seed: int) -> Volunteer:
    options = ["--bind", "127.0.0.1:0", "--set=keep-gb=0", "--set", f"seed={seed}"]
    return Volunteer(root / name, options, step_s=0.005)


def get_id(node: Volunteer) -> bytes:
    return Identity.load_or_create(node.folder.path).id


def start_held(node: Volunteer, source: str | Path) -> None:
    """Start a node from a ticket or its folder, and wait until it is ready for its first round."""
    node.num_allowed_rounds = 0
    node.hold()
    node.start(str(source))
    wait_for(lambda: node.is_held, [node])


def train(nodes: Sequence[Volunteer], num_rounds: int) -> None:
    """Let each node publish this many more updates, and hold it again."""
    targets = [len(node.acknowledged()) + num_rounds for node in nodes]
    for node in nodes:
        node.num_allowed_rounds += num_rounds
        node.hold(after=node.num_allowed_rounds)
    for node, target in zip(nodes, targets, strict=True):
        wait_for(lambda node=node, target=target: len(node.acknowledged()) >= target, nodes)


def wait_until_synced(nodes: Sequence[Volunteer]) -> None:
    """Wait until all nodes report the same records, including all that they have published. This ignores the sums."""

    def is_synced() -> bool:
        reports = [node.statistics() for node in nodes]
        stored = {read_records(node.folder.path).digest.hex() for node in nodes}
        if any(report is not None and report.is_about_to_average for report in reports):
            return False
        return len(stored) == 1 and all(report is not None and report.set_digest in stored for report in reports)

    wait_for(is_synced, nodes)


def count_digests(nodes: Sequence[Volunteer]) -> int:
    wait_until_synced(nodes)
    return len({read_merged_weights(node.folder.path).digest for node in nodes})


def found_group(admin: Volunteer, sealers: Sequence[Volunteer], member: Volunteer) -> spikemesh.Run:
    """Start all nodes of a new run, in which `BOB` has published under the invite "mallory", and name the sealers."""
    path = admin.folder.path
    create_fake_run(path)
    set_options(path, {"bind": "127.0.0.1:0"})
    handle = spikemesh.open(path)
    handle.invite("mallory")
    add_update(RunFolder(path), BOB, make_delta(0), "mallory")
    start_held(admin, path)
    for node in (*sealers, member):
        start_held(node, handle.ticket)
    for node in sealers:
        handle.add_sealer(get_id(node).hex())
    wait_until_synced([admin, *sealers, member])
    return handle


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Volunteer]]:
    monkeypatch.setenv(ADMIN_KEYS_VARIABLE, str(tmp_path / "keys"))
    names = ("admin", "alice", "bob", "carol", "newcomer")
    nodes = [make_node(tmp_path, name, seed) for seed, name in enumerate(names)]
    with LocalSwarm([*nodes]):
        yield nodes


def test_a_run_outlives_the_admins_folder_and_key(tmp_path: Path, nodes: Sequence[Volunteer]) -> None:
    admin, alice, bob, carol, newcomer = nodes
    handle = found_group(admin, [alice, bob], carol)
    admin_id = get_id(admin)

    # The backup lacks the ban, and also two updates that the admin's node signs with the same key.
    admin.request_stop()
    admin.wait_until_stopped()
    shutil.copytree(admin.folder.path, tmp_path / "backup")
    start_held(admin, admin.folder.path)
    train([admin], FEW_ROUNDS)
    handle.ban(peer_id(BOB).hex())
    wait_until_synced([admin, alice, bob, carol])
    published = set(admin.acknowledged())
    admin.kill()
    shutil.rmtree(admin.folder.path)
    (tmp_path / "keys").rename(tmp_path / "offline keys")

    _train_for_budgets([alice, bob, carol])
    last_signer = read_records(carol.folder.path).manifest.body.signer
    victim, survivor = (alice, bob) if last_signer == get_id(alice) else (bob, alice)
    victim.kill()
    _train_until_sealed(survivor, carol)
    start_held(newcomer, carol.wait_for_ticket())
    remaining = [survivor, carol, newcomer]
    train(remaining, FEW_ROUNDS)
    assert count_digests(remaining) == 1

    shutil.copytree(tmp_path / "backup", admin.folder.path)
    (tmp_path / "offline keys").rename(tmp_path / "keys")
    # With its old seed, the fake trainer would repeat the deltas that the backup lacks, and a repeat is ignored.
    admin.set_seed(len(nodes))
    start_held(admin, admin.folder.path)
    handle.invite("dave")
    everyone = [admin, *remaining]
    train(everyone, FEW_ROUNDS)
    assert count_digests(everyone) == 1
    assert get_id(admin) == admin_id

    published.update(record_id for node in nodes for record_id in node.acknowledged())
    for node in everyone:
        records = read_records(node.folder.path)
        assert all(map(records.is_visible, published))
        assert peer_id(BOB) in records.roster.banned
        assert "mallory" in spikemesh.open(node.folder.path).members().revoked_invites


def _train_for_budgets(nodes: Sequence[Volunteer]) -> None:
    """Publish at least `NUM_BUDGETS` times the disk budget."""
    path = nodes[0].folder.path
    budget_bytes = nodes[0].statistics().budget_bytes
    sizes = [record.body.delta_bytes for record in read_records(path)]
    num_rounds = math.ceil(NUM_BUDGETS * budget_bytes / (len(nodes) * max(sizes)))
    while True:
        train(nodes, num_rounds)
        wait_until_synced(nodes)
        published_bytes = sum(record.body.delta_bytes for record in read_records(path)) - sum(sizes)
        if published_bytes >= NUM_BUDGETS * budget_bytes:
            return
        num_rounds = 1


def _train_until_sealed(sealer: Volunteer, member: Volunteer) -> None:
    """Make a seal due, and wait until `member` has one from `sealer`."""
    path = member.folder.path
    before = member.statistics()
    smallest_bytes = min(record.body.delta_bytes for record in read_records(path))
    # Together they publish two thirds of a budget, and half of one makes a seal due.
    train([sealer, member], math.ceil(before.budget_bytes / (3 * smallest_bytes)))

    def has_new_seal() -> bool:
        report = member.statistics()
        return report.num_sealed > before.num_sealed and report.sealers[0] == get_id(sealer).hex()

    wait_for(has_new_seal, [sealer, member])
