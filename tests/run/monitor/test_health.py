"""The notices that follow from a node's statistics."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from spikemesh.notices import Code, Notice
from spikemesh.run.monitor.health import diagnose, find_notices
from spikemesh.run.monitor.statistics import BucketStatistics
from spikemesh.run.pause import find_role_pause
from tests.ui.demo.statistics import make_statistics, make_troubled_sealing

FOLDER = Path("canary")
BROKEN_BUCKET = BucketStatistics(url="s3://canary", num_uploaded=0, num_downloaded=0, error="denied")
PAUSE = Notice.warning(Code.PAUSED_WHILE_BUSY, "training is paused")
NOT_FINITE = Notice.warning(Code.LOSS_NOT_FINITE, "the loss is not finite", hint="Check your dataset.")
OLD_REFUSAL = Notice.info(Code.UPDATE_NOT_MERGED, "an update was refused")


@pytest.mark.parametrize(
    ("node", "worker", "code", "level"),
    [
        ({}, {}, Code.TRAINING, "info"),
        ({"num_peers": 0, "role": "sealer"}, {}, Code.TRAINING, "info"),
        ({"worker": None}, {}, Code.FOLLOWING, "info"),
        ({}, {"state": "starting"}, Code.STARTING, "info"),
        ({}, {"state": "done"}, Code.TRAINING_FINISHED, "info"),
        ({}, {"state": "paused", "pause_reason": PAUSE}, Code.PAUSED_WHILE_BUSY, "warning"),
        ({"num_peers": 0, "role": "member"}, {}, Code.NO_PEERS_REACHABLE, "warning"),
        ({"time_s": -60}, {}, Code.UNRESPONSIVE, "warning"),
        ({"free_bytes": 5, "num_diverged": 1}, {}, Code.DISK_NEARLY_FULL, "error"),
        ({"role": "banned"}, {"state": "paused", "pause_reason": PAUSE}, Code.NO_LONGER_MEMBER, "error"),
        ({"num_diverged": 1}, {}, Code.PEERS_DIVERGED, "warning"),
        ({"buckets": (BROKEN_BUCKET,)}, {}, Code.BUCKET_UNREACHABLE, "warning"),
        ({"unreachable_relay": "https://canary"}, {}, Code.RELAY_UNREACHABLE, "warning"),
        ({"budget_bytes": 100, "unsealed_bytes": 95}, {}, Code.BUDGET_NEARLY_FULL, "warning"),
        ({}, {"notices": (OLD_REFUSAL, NOT_FINITE)}, Code.LOSS_NOT_FINITE, "warning"),
        ({}, {"notices": (OLD_REFUSAL,)}, Code.TRAINING, "info"),
    ],
)
def test_diagnosis_is_the_worst_problem_or_else_the_activity(
    node: dict[str, Any], worker: dict[str, Any], code: Code, level: str
) -> None:
    stats = make_statistics()
    stats = replace(stats, **{"worker": replace(stats.worker, **worker)} | node)
    notice = diagnose(stats, FOLDER, is_running=True, now_s=0)
    assert (notice.code, notice.level) == (code, level)
    assert notice.hint or level == "info" or notice is PAUSE
    assert "canary" not in notice.text  # Reports include the text.


@pytest.mark.parametrize(
    ("is_admin", "codes"),
    [(True, [Code.WRONG_SUM, Code.SEALED_AFTER_BAN, Code.ONLY_ONE_SEALER]), (False, [Code.WRONG_SUM])],
)
def test_only_the_admin_is_warned_of_what_harms_no_member_yet(is_admin: bool, codes: list[Code]) -> None:
    sealing = replace(make_troubled_sealing("ada"), is_admin=is_admin)
    stats = replace(make_statistics(), sealing=sealing, stored_bytes=10**10)
    assert [notice.code for notice in find_notices(stats, is_running=False) if notice.level != "info"] == codes


@pytest.mark.parametrize("is_public", [False, True])
def test_banned_node_of_a_public_run_is_not_told_how_to_return(is_public: bool) -> None:
    stats = replace(make_statistics(), role="banned", is_public=is_public)
    for notice in (find_notices(stats)[0], find_role_pause("banned", FOLDER, is_public=is_public)):
        assert ("organizer" in notice.hint) == is_public != ("ticket" in notice.hint)


def test_stopped_node_keeps_only_the_problems_of_its_training() -> None:
    stats = replace(make_statistics(), free_bytes=5)
    stats = replace(stats, worker=replace(stats.worker, notices=(NOT_FINITE,), restart_hint="Run the script."))
    codes = [Code.DISK_NEARLY_FULL, Code.LOSS_NOT_FINITE]
    assert [notice.code for notice in find_notices(stats)] == codes
    assert [notice.code for notice in find_notices(stats, is_running=False)] == [codes[1]]

    assert diagnose(stats, FOLDER, is_running=False, now_s=0).code == Code.CRASHED
    stopped = diagnose(stats, FOLDER, is_running=False, now_s=0, has_stopped_cleanly=True)
    assert (stopped.code, stopped.hint) == (Code.STOPPED, "Run the script.")
    assert diagnose(None, FOLDER, is_running=False, now_s=0).code == Code.NEVER_STARTED
