"""The dashboard's first view has a plain sentence for every state of a node."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from spikemesh.notices import Code, Notice
from spikemesh.public.guest.state import Obstacle
from spikemesh.public.protocol import Rejection
from spikemesh.public.reasons import describe_pause
from spikemesh.run.monitor.event_log import log_event
from spikemesh.run.monitor.statistics import write_statistics
from spikemesh.run.pause import Pause, write_pause
from spikemesh.swarm.codec.codes import format_code
from spikemesh.swarm.crdt.guest_list import derive_code
from spikemesh.ui.dashboard.state import StateReader
from spikemesh.ui.dashboard.volunteer import PAUSES, STEPS_OF_STARTING, UNUSED, Activity
from spikemesh.utils.files.lock import folder_lock
from tests.ui.demo.statistics import make_statistics

JARGON = re.compile(
    r"\b(admin|aggregat|audit|budget|cohort|delta|digest|fragment|guest|loss|manifest|member|merge|node|peer|relay|"
    r"replica|round|seal|slot|ticket|update|worker)",
    re.IGNORECASE,
)

UNAPPROVED = Notice.warning(Code.WAITING_FOR_INVITE, "", key="c0ffee", request="Post this code at example.org")
REASONS = [
    UNAPPROVED,
    *(describe_pause(obstacle) for obstacle in Obstacle if obstacle is not Obstacle.UNAPPROVED),
    *(
        Notice.warning(code, "", next_start="22:00", until="1 May 2030")
        for code in Code
        if code.startswith("paused_") and code not in (Code.PAUSED_FOR_AGGREGATOR, Code.PAUSED_ON_REQUEST)
    ),
]


def read_activity(folder: Path, reason: Notice | None) -> Activity:
    stats = make_statistics()
    assert stats.worker is not None
    worker = replace(stats.worker, state="training" if reason is None else "paused", pause_reason=reason)
    write_statistics(folder, replace(stats, worker=worker, time_s=time.time()))
    with folder_lock(folder):
        activity: Activity = StateReader(folder).read()["volunteer"].activity
    return activity


def test_every_reason_to_pause_has_its_own_plain_sentence(tmp_path: Path) -> None:
    activities = [read_activity(tmp_path, reason) for reason in REASONS]
    assert len({activity.text for activity in activities}) == len(REASONS)
    assert not any(activity.is_working or "at the moment" in activity.text for activity in activities)
    for activity in (*activities, *PAUSES.values(), *STEPS_OF_STARTING.values()):
        assert not JARGON.search(re.sub("`.*?`", "", f"{activity.text} {activity.advice}"))


def test_a_pause_for_approval_has_the_code_and_its_place(tmp_path: Path) -> None:
    advice = read_activity(tmp_path, UNAPPROVED).advice
    assert "at example.org" in advice and format_code(derive_code(bytes.fromhex("c0ffee"))) in advice


def test_every_reason_for_unused_tokens_has_plain_words() -> None:
    assert UNUSED.keys() == set(Rejection) - {Rejection.SCALED_DOWN}, "such tokens are credited"
    assert not any(map(JARGON.search, UNUSED.values()))


def test_a_pause_is_shown_before_the_trainer_has_noticed_it(tmp_path: Path) -> None:
    assert read_activity(tmp_path, None).is_working
    write_pause(tmp_path, Pause(since_s=0))
    assert "last step" in read_activity(tmp_path, None).text
    assert "you have paused it" in read_activity(tmp_path, describe_pause("full")).text


@pytest.mark.parametrize("has_run_before", [False, True])
def test_a_starting_node_says_what_it_waits_for(tmp_path: Path, has_run_before: bool) -> None:
    if has_run_before:
        write_statistics(tmp_path, replace(make_statistics(), time_s=1.0))
    reader = StateReader(tmp_path)
    with folder_lock(tmp_path):
        for code in (Code.WAITING_FOR_RUN, Code.WAITING_FOR_SLOT, Code.DOWNLOADING_INITIAL_WEIGHTS):
            log_event(tmp_path, Notice.info(code, "text"))
            assert reader.read()["volunteer"].activity == STEPS_OF_STARTING[code]
        log_event(tmp_path, Notice.warning(Code.WAITING_FOR_INVITE, "text", key="c0ffee"))
        assert f"`{format_code(derive_code(bytes.fromhex('c0ffee')))}`" in reader.read()["volunteer"].activity.advice
    assert "not helping" in reader.read()["volunteer"].activity.text
