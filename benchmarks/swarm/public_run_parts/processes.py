"""Train a public run with real guest processes and two sealers, and kill one of the sealers halfway through.

The run and the nodes have their default options, apart from those that let all processes share one machine.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.common.report import Report
from spikemesh.lm.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.run.pause import Pause, write_pause
from spikemesh.swarm.roles.sealer_choice import rank_sealers
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess, have_converged

LOCAL = ("--bind", "127.0.0.1:0", "--threads", "1", "--device", "cpu", "--nice", "0")
POLL_S = 0.25
HANG_S = 900.0


@dataclass(frozen=True, kw_only=True)
class ProcessFigures:
    """The result of a run.

    Attributes:
        num_digests: The number of different models among the guests and the surviving sealer.
        losses_bpb: The validation curve.
        max_idle_rounds: The longest time between two rounds of any guest, in that guest's median rounds.
        num_moved: The number of guests that preferred the killed sealer.
        num_credited_after_kill: How many of those were credited with further updates afterward.
        num_submitted: The number of updates that the guests have trained.
        num_used: How many of them are in pools.
        round_s: The median duration of a round.
    """

    num_digests: int
    losses_bpb: list[float]
    max_idle_rounds: float
    num_moved: int
    num_credited_after_kill: int
    num_submitted: int
    num_used: int
    round_s: float


def get_python(path: Path) -> tuple[str, ...]:
    """Return the command of Python for the node in `path`. Like separate machines, nodes share no admin keys."""
    return "env", f"{ADMIN_KEYS_VARIABLE}={path}.keys", sys.executable


def run_command(subcommand: str, path: Path, *arguments: object) -> str:
    command = [*get_python(path), "-m", "spikemesh", *subcommand.split(), path, *arguments]
    return subprocess.check_output([*map(str, command)], text=True)


def make_sealer(path: Path, *options: str) -> NodeProcess:
    return NodeProcess(RunFolder(path), [*LOCAL, "--no-train", *options], (*get_python(path), "-m", "spikemesh"))


def make_paused_guest(path: Path, *options: str) -> NodeProcess:
    """Return a guest that does not train until its pause is lifted, so that all guests can start together."""
    path.mkdir()
    (path / "lock").touch()  # Otherwise `join` refuses a folder that contains files.
    write_pause(path, Pause(time.time()))
    script = Path(__file__).with_name("timed_guest.py")
    return NodeProcess(RunFolder(path), [*LOCAL, *options], (*get_python(path), "-P", str(script), f"{path}.rounds"))


def read_durations(guest: NodeProcess) -> tuple[list[float], list[float]]:
    """Return the seconds of each of the guest's rounds, and of each gap between two of them."""
    calls = [line.split() for line in Path(f"{guest.folder.path}.rounds").read_text().splitlines()]
    durations_s: dict[tuple[str, str], list[float]] = {}
    for (first, first_s), (second, second_s) in pairwise(calls):
        durations_s.setdefault((first, second), []).append(float(second_s) - float(first_s))
    return durations_s["start_round", "end_round"], durations_s.get(("end_round", "start_round"), [])


def read_delays(guest: NodeProcess) -> list[float]:
    """Return for each of the guest's rounds how late its pools were, in rounds."""
    return [float(line) for line in Path(f"{guest.folder.path}.rounds.delays").read_text().split()]


def read_statistics(node: NodeProcess) -> NodeStatistics:
    stats = node.statistics()
    assert stats is not None
    return stats


def wait_until(swarm: LocalSwarm, nodes: list[NodeProcess], condition: Callable[[list[NodeStatistics]], bool]) -> None:
    """Wait until the statistics of the `nodes` meet `condition`. Raise an error if any node of `swarm` fails."""
    deadline_s = time.monotonic() + HANG_S
    while not (all(node.statistics() for node in nodes) and condition([*map(read_statistics, nodes)])):
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the run in {nodes[0].folder.path} has stopped making progress")
        for node in swarm:
            node.check()
        time.sleep(POLL_S)


def start_together(swarm: LocalSwarm, sealers: list[NodeProcess], guests: list[NodeProcess]) -> None:
    """Start all nodes, and let the paused guests train once they know all sealers. The first sealer has the run."""
    founder, *others = sealers
    founder.start(str(founder.folder.path))
    public_ticket = founder.wait_for_ticket()
    for sealer in others:
        invite = run_command("admin invite", founder.folder.path, sealer.folder.path.name, "--json")
        sealer.start(json.loads(invite)["ticket"])
    for guest in guests:
        guest.start(public_ticket)
    wait_until(swarm, sealers, lambda _: True)
    for sealer in others:
        run_command("admin sealer", founder.folder.path, read_statistics(sealer).id, "--yes")

    def are_ready(stats: list[NodeStatistics]) -> bool:
        return all(len(node.sealers) == len(sealers) and node.worker is not None for node in stats)

    wait_until(swarm, guests, are_ready)
    for guest in guests:
        write_pause(guest.folder.path, None)


def find_preferred_sealer(guest: NodeProcess, sealers: list[NodeProcess]) -> NodeProcess:
    by_key = {bytes.fromhex(read_statistics(sealer).id): sealer for sealer in sealers}
    ranked = rank_sealers(by_key, bytes.fromhex(read_statistics(guest).id))
    return by_key[ranked[0]]


def run_with_killed_sealer(root: Path, preset: str, num_guests: int, num_rounds: int) -> ProcessFigures:
    """Train a budget of `num_rounds` of a member for each guest. A guest's own rounds are set by time."""
    budget_tokens = num_guests * num_rounds * load_preset(preset).train.round_tokens
    sealers = [make_sealer(root / "founder"), make_sealer(root / "second")]
    founder, second = sealers
    run_command("init", founder.folder.path, "--preset", preset, "--public", "--tokens", budget_tokens)
    guests = [make_paused_guest(root / f"guest{index}") for index in range(num_guests)]

    with LocalSwarm([*guests, *sealers]) as swarm:
        start_together(swarm, sealers, guests)

        # The sealer that most guests prefer is killed.
        preferred = {guest: find_preferred_sealer(guest, sealers) for guest in guests}
        killed, _ = Counter(preferred.values()).most_common(1)[0]
        survivor = second if killed is founder else founder
        wait_until(swarm, [survivor], lambda stats: stats[0].progress >= 0.4)
        killed.kill()
        moved = [guest for guest in guests if preferred[guest] is killed]
        credit_at_kill = {guest: read_statistics(guest).num_own_tokens for guest in moved}

        def has_finished(stats: list[NodeStatistics]) -> bool:
            sealer, *others = stats
            is_scored = any(point.digest == sealer.digest for point in sealer.validation_curve)
            return is_scored and have_converged([*others]) and sealer.set_digest == others[0].set_digest

        wait_until(swarm, [survivor, *guests], has_finished)
        final = [read_statistics(node) for node in (survivor, *guests)]

    durations = [read_durations(guest) for guest in guests]
    of_guests = [stats.guest for stats in final if stats.guest is not None]
    return ProcessFigures(
        num_digests=len({stats.digest for stats in final}),
        losses_bpb=[point.bits_per_byte for point in final[0].validation_curve],
        max_idle_rounds=max(max(gaps_s) / statistics.median(rounds_s) for rounds_s, gaps_s in durations),
        num_moved=len(credit_at_kill),
        num_credited_after_kill=sum(read_statistics(node).num_own_tokens > old for node, old in credit_at_kill.items()),
        num_submitted=sum(guest.num_submitted for guest in of_guests),
        num_used=sum(guest.num_credited_updates for guest in of_guests),
        round_s=statistics.median(round_s for rounds_s, _ in durations for round_s in rounds_s),
    )


def measure_processes(report: Report) -> None:
    with tempfile.TemporaryDirectory(prefix="public-run-") as root:
        figures = run_with_killed_sealer(Path(root), "nano", num_guests=6, num_rounds=10)
    note = "six guests of `nano` and the surviving one of two sealers, after a budget of 60 members' rounds"
    report.at_most("digests", figures.num_digests, "digests", target=1, note=note)
    note = f"the longest time between two rounds of any guest; the median round took {figures.round_s:.1f} s"
    report.at_most("idle", figures.max_idle_rounds, "rounds", target=1, note=note)
    note = "guests of the killed sealer that were credited with further updates"
    report.at_least("moved", figures.num_credited_after_kill, "guests", target=figures.num_moved, note=note)
    first_bpb = figures.losses_bpb[0]
    report.record("loss.first", first_bpb, "bits per byte", note="the first point of the validation curve")
    report.at_most("loss.last", figures.losses_bpb[-1], "bits per byte", target=round(first_bpb, 3), note="its last")
    note = f"of {figures.num_submitted}, including those lost with the sealer and those that came after the budget"
    report.record("used", figures.num_used, "updates", note=note)
