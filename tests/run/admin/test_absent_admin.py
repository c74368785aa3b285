"""Runs of real processes whose admin is offline."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import spikemesh
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.swarm.crdt import Accumulator
from spikemesh.ui.demo.processes import LocalSwarm
from testbed.hang import wait_until
from tests.run.admin.absent_admin import (
    NUM_BUDGETS,
    count_digests,
    found_group,
    get_id,
    make_node,
    run_without_admin,
    start_held,
    stop,
    train,
    wait_until_synced,
)
from tests.run.admin.group import forge_sum
from tests.run.moderated import open_stopped_ledger
from tests.ui.cli.conftest import Run, run  # noqa: F401

pytestmark = pytest.mark.long


def test_a_run_outlives_the_admins_folder_and_key(tmp_path: Path) -> None:
    figures = run_without_admin(tmp_path)
    assert figures.num_budgets >= NUM_BUDGETS
    assert (figures.num_digests_without_admin, figures.num_digests) == (1, 1)
    assert (figures.num_lost, figures.num_nodes_without_ban) == (0, 0)
    assert figures.has_admin_kept_key


def test_a_wrong_sum_is_reported_and_undone(tmp_path: Path, run: Run) -> None:  # noqa: F811
    nodes = [make_node(tmp_path, name, seed) for seed, name in enumerate(("admin", "alice", "forger", "carol"))]
    admin, alice, forger, carol = nodes
    members = nodes[1:]
    with LocalSwarm([*nodes]):
        handle = found_group(admin, [alice, forger], carol)
        stop(admin)
        train(members, 1)  # So few updates are not sealed yet.
        wait_until_synced(members)
        honest = read_merged_weights(carol.folder.path)

        stop(forger)
        forge_sum(forger.folder.path)
        start_held(forger, forger.folder.path)
        key = get_id(forger).hex()
        for node in (alice, carol):
            wait_until(lambda node=node: node.statistics().sealing.wrong_sum_signer == key, node.statistics)
        status = " ".join(run("status", carol.folder.path)[1].split())
        assert f"{key[:10]} has signed a model that is not the sum of its updates" in status
        train(members, 1)
        wait_until_synced(members)

        (pin,) = (point for point in spikemesh.open(carol.folder.path).restore_points() if point.is_pinned)
        outcome = handle.remove_sealer(key[:10], restore=shutil.copy(pin.path, tmp_path))
        assert outcome.is_delivered and len(outcome.removed_updates) == len(members)

        start_held(admin, admin.folder.path)
        assert count_digests(nodes) == 1
        assert read_merged_weights(carol.folder.path).digest == honest.digest
        for node in nodes:
            assert key not in spikemesh.open(node.folder.path).members().sealers
            assert not node.statistics().sealing.wrong_sum_signer

    # The model is the sum of its updates again.
    with open_stopped_ledger(carol.folder) as ledger:
        visible = read_records(carol.folder.path).iter_visible()
        terms = [(ledger.sums.load_delta(record.body), record.weight) for record in visible if record.weight]
        assert Accumulator.zero(ledger.num_coordinates).accumulate(terms).digest == honest.digest
