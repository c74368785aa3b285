"""When a volunteer's node trains, and when it leaves the machine to others. All clocks are the tests' own."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest

import spikemesh
from spikemesh.run import idle as idle_room
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.idle import LOOK_S, QUIET_S, Idle, check_idle_is_known, others_work_s
from spikemesh.run.monitor.alerts import News, Paused, Resumed
from spikemesh.run.pause import Pause, Pauses, read_pause, write_pause
from spikemesh.sim import VirtualClock, run_virtually
from tests import hang
from tests.cli.conftest import Run, run, text  # noqa: F401  a command in this process, and something to train on
from tests.run.test_news import PLENTY, node
from tests.run.test_times import HOUR_S, MIDNIGHT_S, utc  # noqa: F401  this machine's time zone
from tests.volunteers.join import found_cheap_run

pytestmark = pytest.mark.usefixtures("utc")


def test_a_pause_ends_by_the_clock_on_the_wall_wherever_that_was_set(tmp_path: Path) -> None:
    """A laptop that slept comes back after it; one whose clock was years ahead is not paused for years."""
    write_pause(tmp_path, Pause(MIDNIGHT_S, 2 * HOUR_S))
    hours = {-30_000: False, -1: True, 0: True, 1.9: True, 2: False, 9: False}
    assert {at: read_pause(tmp_path, MIDNIGHT_S + at * HOUR_S) is not None for at in hours} == hours
    write_pause(tmp_path, Pause(MIDNIGHT_S))
    assert read_pause(tmp_path, 0.0) is not None and read_pause(tmp_path, 2 * MIDNIGHT_S) is not None
    write_pause(tmp_path, None)
    write_pause(tmp_path, None)
    assert read_pause(tmp_path, MIDNIGHT_S) is None


@pytest.mark.parametrize("damaged", ["", "[]", '{"since_s":1e300}', '{"since_s":1,"for_s":-1}', "\0"])
def test_a_damaged_pause_is_none(tmp_path: Path, damaged: str) -> None:
    (tmp_path / "pause.json").write_text(damaged)
    assert read_pause(tmp_path, 1.0) is None


def test_each_reason_to_pause_is_said(tmp_path: Path) -> None:
    now_s = MIDNIGHT_S + 12 * HOUR_S

    async def story() -> None:
        nonlocal now_s
        clock, worked_s = VirtualClock(), 0.0
        pauses = Pauses(tmp_path, "22-7", Idle(clock, lambda: worked_s), lambda: now_s)
        write_pause(tmp_path, Pause(now_s))
        assert pauses.why() == "since 12:00"
        write_pause(tmp_path, None)
        assert pauses.why() == "until 22:00"
        now_s += 11 * HOUR_S  # the lid was closed
        assert pauses.why() == ""
        await clock.sleep(LOOK_S)
        worked_s += LOOK_S
        assert pauses.why() == "while others use this machine"

    run_virtually(story())


def test_it_trains_again_once_nobody_has_used_the_machine_for_a_minute() -> None:
    async def story() -> None:
        clock, worked_s, seen = VirtualClock(), 0.0, list[tuple[float, bool]]()
        idle = Idle(clock, lambda: worked_s)
        for second in range(200):
            seen.append((second, idle.is_over()))
            await clock.sleep(1.0)
            worked_s += 0.9 if 20 <= second < 60 else 0.1  # what a desktop does by itself
        paused = [second for second, is_paused in seen if is_paused]
        assert paused == list(range(30, 60 + int(QUIET_S)))

    run_virtually(story())


def test_what_gives_way_and_this_program_itself_are_no_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Numbers as `proc_pid_stat(5)` and `proc_stat(5)` have them, in hundredths of a second."""
    stat, tasks = tmp_path / "stat", tmp_path / "task"
    stat.write_text("cpu  1000 5000 300 9 9 20 30 7 0 0\ncpu0 1 1 1\n")
    for number, (name, user, system, nice) in enumerate([("py (x) 1", 100, 10, 0), ("torch", 4000, 40, 10)]):
        (tasks / str(number)).mkdir(parents=True)
        fields = ["S", *["0"] * 10, str(user), str(system), "0", "0", "20", str(nice), *["0"] * 30]
        (tasks / str(number) / "stat").write_text(f"{number} ({name}) {' '.join(fields)}\n")
    (tasks / "2").mkdir()  # it has just ended
    monkeypatch.setattr(idle_room, "STAT", stat)
    monkeypatch.setattr(idle_room, "TASKS", tasks)
    monkeypatch.setattr(idle_room.os, "sysconf", {"SC_CLK_TCK": 100}.__getitem__)
    assert others_work_s() == pytest.approx((1000 + 300 + 20 + 30 - 100 - 10 - 40) / 100)


def test_where_nobody_knows_whether_it_is_idle_that_is_said(
    monkeypatch: pytest.MonkeyPatch,
    run: Run,  # noqa: F811
    tmp_path: Path,
) -> None:
    monkeypatch.setattr(idle_room, "STAT", tmp_path / "nowhere")
    assert check_idle_is_known(False) is False
    code, _, said = run("join", tmp_path, "--only-idle")
    assert code == 2 and "--only-idle" in said and "Name --hours instead" in " ".join(said.split())


def test_pauses_are_news(tmp_path: Path) -> None:
    def paused(why: str) -> Any:
        seen = node(time_s=MIDNIGHT_S)
        seen.volunteer = msgspec.structs.replace(seen.volunteer, state="paused" if why else "training", paused=why)
        return seen

    news = News(tmp_path)
    write_pause(tmp_path, Pause(MIDNIGHT_S))
    told = [[*news.look(paused(why), PLENTY)] for why in ("since 12:00", "since 12:00", "", "")]
    assert [[type(event) for event in look] for look in told] == [[Paused], [], [Resumed], []]
    assert f"paused since 12:00; `spikemesh resume {tmp_path}` goes on" in str(told[0][0])
    write_pause(tmp_path, None)
    assert "resume" not in str(next(news.look(paused("until 22:00"), PLENTY)))


@pytest.mark.long
def test_a_loop_of_ones_own_pauses_too(tmp_path: Path, text: Path) -> None:  # noqa: F811
    """It waits between two of its steps, also when the node leaves meanwhile."""
    steps = list[float]()

    def loop(attached: Any) -> None:
        for progress in attached.rounds():
            steps.append(progress)
            if len(steps) == 1:
                made.pause()
            attached.rebase()

    def is_paused() -> bool:
        seen = joined.statistics()
        return seen is not None and seen.volunteer is not None and seen.volunteer.state == "paused"

    made = spikemesh.create(tmp_path / "node", preset="tiny", data=text, rounds=1 << 20)
    with spikemesh.join(made, train=loop, threads=1, bind="127.0.0.1:0", settings={"nice": 15}) as joined:
        hang.until(is_paused, lambda: "it pauses")
        assert len(steps) == 1
        made.resume()
        hang.until(lambda: len(steps) > 2, lambda: "it goes on")
        made.pause(for_s=3600.0)
        hang.until(is_paused, lambda: "it pauses again")


def test_it_leaves_in_order_when_its_time_is_over(
    run: Run,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    folder = found_cheap_run(tmp_path)
    monkeypatch.setattr("spikemesh.run.open.parse_span", lambda span: {"2h": 0.1}[span])
    for said in (["--for", "2h", "--hours", "22-7", "--max-mbit", "2"], []):  # and it is remembered
        code, out, _ = run("join", folder.path, "--no-train", "--bind", "127.0.0.1:0", *said)
        assert code == 0 and "this node sends at most 2 Mbit/s; leaves after 2h" in out
        assert out.index("2h are over") < out.index("left with")
    run("config", folder.path, "--drop", "for", "--drop", "max-mbit")
    assert folder.settings() == NodeConfig(train=False, bind="127.0.0.1:0", hours="22-7")


def test_pausing_from_the_command_line(run: Run, tmp_path: Path) -> None:  # noqa: F811
    folder = found_cheap_run(tmp_path / "node")
    assert "it was not paused" in run("resume", folder.path)[1]
    code, said, _ = run("pause", folder.path, "--for", "2h")
    assert code == 0 and "no node runs here" in said and f"spikemesh resume {folder.path}" in said
    assert folder.pause() is not None
    with spikemesh.join(folder.path, train=False, bind="127.0.0.1:0") as joined:
        hang.until(lambda: joined.statistics() is not None, lambda: "it says how it is")
        assert "spikemesh resume" in " ".join(run("status", folder.path)[1].split())
        assert "goes on where it stopped" in run("resume", folder.path)[1]
    assert "spikemesh resume" not in run("status", folder.path)[1]
    for verb in ("pause", "resume"):
        assert run(verb, tmp_path)[0] == 3 and not (tmp_path / "pause.json").exists()
