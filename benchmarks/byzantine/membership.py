"""Attack a training run of real processes, and check that moderation and the self-check protect it.

The benchmark has these parts, and saves each as its own result file:

    poison          A member poisons the run. The admin finds the update, bans the member and rolls back.
    learning_rate   A member whose optimizer runs at 500 times the run's learning rate.
    histories       Random histories of moderation and faults in the simulator, checked against an independent sum.
    rules           Random histories in a pure model of the membership rules, also with each rule broken on purpose.
    absent_admin    Real processes continue without the admin and lose a sealer. The admin returns from a backup.
    long_run        The memory and the speed of real nodes after a million updates. It needs 10 GB of disk space.

In the first two, the admin's node does not train, and three honest volunteers train a fixed number of rounds on
Python's standard library. The *clean run* has only these three, as members. Each run takes about two CPU minutes,
and so do the histories. With `--preset tiny`, a smaller model can check that the benchmark works.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from benchmarks.byzantine.support.instrumented_node import CLAIMED_LOSS_CHANGE, LR_FACTOR
from benchmarks.byzantine.support.local_run import NUM_HONEST, LocalRun, Node
from benchmarks.byzantine.support.long_run import measure_long_run
from benchmarks.common.report import Report
from spikemesh.diloco.outer.optimizer import MAX_LOSS_RATIO
from testbed.simulator.history import InvariantViolation
from testbed.simulator.membership import run_random_history
from tests.run.admin.absent_admin import NUM_BUDGETS, run_without_admin
from tests.swarm.crdt.model import count_violations

NATS = "nats per byte"
ROUNDS_UNNOTICED = 2
"""How many rounds the honest volunteers train on the poisoned model before the admin reads the log."""


class Runs:
    """Creates the runs of all parts, which share one clean run."""

    def __init__(self, root: Path, preset: str, num_rounds: int) -> None:
        self.root = root
        self._preset = preset
        self._num_rounds = num_rounds
        self.description = f"`{preset}`, {NUM_HONEST} honest volunteers, a budget of {num_rounds} rounds each"

    def create(self, name: str) -> LocalRun:
        return LocalRun(self.root / name, self._preset, self._num_rounds)

    def complete(self, name: str, **others: str) -> LocalRun:
        """Return a finished run in which the admin did not intervene."""
        with (run := self.create(name)).train(**others):
            return run

    @cached_property
    def clean(self) -> LocalRun:
        return self.complete("clean")


def collect(nodes: Iterable[Node], key: str) -> list[float]:
    return [value for node in nodes for value in node.read_measurements(key)]


def count_updates(run: LocalRun, nodes: Sequence[Node]) -> int:
    """Count the updates of `nodes` that are part of the final model."""
    names = {node.name for node in nodes}
    return sum(entry["name"] in names for entry in run.read_merged_updates())


def report_self_check(report: Report, nodes: Sequence[Node], note: str) -> None:
    num_withheld = sum(node.worker.num_unpublished for node in nodes)
    loss_ratios = collect(nodes, "loss_ratio")
    report.at_most("honest.withheld", num_withheld, "updates", target=0, note=f"of {len(loss_ratios)}; {note}")
    note = "held-out loss with an update / without it, largest"
    report.at_most("honest.loss_ratio", max(loss_ratios), "ratio", target=MAX_LOSS_RATIO, note=note)
    note = "change of the weights in a round / the self-check's limit, largest"
    report.at_most("honest.scale_ratio", max(collect(nodes, "scale_ratio")), "ratio", target=1, note=note)


def find_poison(entries: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Find the update that multiplied the measured loss by the largest factor, and return its signer's first update."""
    worst = max(entries, key=lambda entry: entry["loss_nats"] / (entry["loss_nats"] - entry["loss_change_nats"]))
    return next(entry for entry in entries if entry["worker"] == worst["worker"])


def measure_poison(report: Report, runs: Runs) -> None:
    with (run := runs.create("poison")).train():
        run.wait_until(lambda: run.honest[0].round >= run.num_rounds // 3)
        run.add_volunteers(poisoner="poisoner")
        poisoner = run.volunteers[-1]
        run.wait_until(lambda: bool(poisoner.read_measurements("weight")))
        noticed_round = run.honest[0].round + ROUNDS_UNNOTICED
        run.wait_until(lambda: run.honest[0].round >= noticed_round or run.honest[0].worker.state == "done")
        found = find_poison(run.command("admin log", "--measure", "--limit", 0))
        if found["name"] != poisoner.name:
            raise RuntimeError(f"the log points to an honest volunteer: {found}")
        run.command("admin ban", found["worker"], "--yes")
        outcome = run.command("admin rollback", found["id"], "--yes")
        run.volunteers.remove(poisoner)  # It keeps running, but it can no longer train.
        run.wait_until(lambda: all(node.statistics().reset_number >= outcome["reset_number"] for node in run.honest))
    note = f"measured by `admin log --measure`; the poisoner reported {CLAIMED_LOSS_CHANGE}"
    report.record("found.loss_change", found["loss_change_nats"], NATS, note=note)
    report.record("loss.poisoned", outcome["loss_before_nats"], NATS, note="before the rollback, from its preview")
    report.record("rolled_back", len(outcome["removed_updates"]), "updates", note="including the poisoner's")
    report.at_most("poisoner.merged", count_updates(run, [poisoner]), "updates", target=0, note="in the final model")
    report.record("loss.recovered", run.loss_nats, NATS, note="at the end of the run")
    report.record("loss.clean", runs.clean.loss_nats, NATS, note=runs.description)
    budget = run.command("admin steer")
    note = f"of the budget of {budget['budget_tokens']:,}, which the rollback has returned"
    report.at_most(
        "missing_tokens", max(0, budget["budget_tokens"] - budget["num_tokens"]), "tokens", target=0, note=note
    )
    report.at_most("gap", run.loss_nats - runs.clean.loss_nats, NATS, target=0.05, note="recovered minus clean")
    report_self_check(report, [*runs.clean.honest, *run.honest], "both runs, including rounds on the poisoned model")


def measure_learning_rate(report: Report, runs: Runs) -> None:
    run = runs.complete("learning_rate", careless="wrong_lr")
    careless = run.volunteers[NUM_HONEST:]
    note = f"of {careless[0].round} at {LR_FACTOR} times the learning rate; {runs.description}"
    report.at_most("careless.merged", count_updates(run, careless), "updates", target=0, note=note)
    note = "change of the weights in a round / the self-check's limit, smallest"
    report.record("careless.scale_ratio", min(collect(careless, "scale_ratio")), "ratio", note=note)
    report.record("loss", run.loss_nats, NATS, note="at the end of the run")
    report_self_check(report, run.honest, "the other volunteers")


def measure_histories(report: Report, _: Runs) -> None:
    results = []
    num_histories = report.arguments.histories
    for seed in range(num_histories):
        try:
            results.append(run_random_history(seed))
        except InvariantViolation as error:
            print(error, file=sys.stderr)
    report.record("histories", num_histories, "histories", note="real nodes in virtual time, one history per seed")
    note = "histories that broke an invariant of `testbed.simulator.membership`"
    report.at_most("failed", num_histories - len(results), "histories", target=0, note=note)
    report.record("counted", sum(r.num_counted for r in results), "updates", note="in the final models")
    report.record("moderated", sum(r.num_moderated for r in results), "updates", note="excluded by a decision")
    note = (
        "lost with a disk that returned to a backup, under a rival reset, or in a race after their deltas were deleted"
    )
    report.record("lost", sum(r.num_lost for r in results), "updates", note=note)
    note = "virtual time from the end of all faults until convergence, largest"
    report.record("healing", max((r.healing_s for r in results), default=0), "s", note=note)
    for event, count in sorted(Counter(event for r in results for event in r.events).items()):
        report.record(f"with.{event.replace(' ', '_')}", count, "histories", note="in which this occurred")


def measure_rules(report: Report, _: Runs) -> None:
    num_histories = report.arguments.histories
    counts = count_violations(num_histories)
    for violation in counts.violations:
        print(violation, file=sys.stderr)
    report.record("histories", num_histories, "histories", note="the production rules, without nodes or signatures")
    note = "histories that broke an invariant of docs/design/membership.md"
    report.at_most("failed", len(counts.violations), "histories", target=0, note=note)
    report.record("broken_rules", len(counts.mutations), "rules", note="each broken on purpose, one at a time")
    num_unnoticed = sum(violation is None for violation in counts.mutations.values())
    report.at_most("unnoticed", num_unnoticed, "rules", target=0, note="broken rules under which no history failed")
    for fault, count in sorted(counts.faults.items()):
        report.record(f"faults.{fault.replace(' ', '_')}", count, "events", note="in all histories together")


def measure_absent_admin(report: Report, runs: Runs) -> None:
    root = runs.root / "absent_admin"
    root.mkdir()
    figures = run_without_admin(root)
    note = "published by two sealers and a member, without the admin's folder and key"
    report.at_least("trained", figures.num_budgets, "disk budgets", target=NUM_BUDGETS, note=note)
    note = "from killing the active sealer until a member has a seal from the other"
    report.record("takeover", figures.takeover_s, "s", note=note)
    note = "among the surviving nodes and a newcomer"
    report.at_most("digests.without_admin", figures.num_digests_without_admin, "digests", target=1, note=note)
    note = "after the admin has returned from a backup that predates a ban"
    report.at_most("digests", figures.num_digests, "digests", target=1, note=note)
    report.at_most("lost", figures.num_lost, "updates", target=0, note=f"of {figures.num_published} published")
    report.at_most("without_ban", figures.num_nodes_without_ban, "nodes", target=0, note="in the end")


PARTS = {
    "poison": measure_poison,
    "learning_rate": measure_learning_rate,
    "histories": measure_histories,
    "rules": measure_rules,
    "absent_admin": measure_absent_admin,
    "long_run": lambda report, runs: measure_long_run(report, runs.root, report.arguments.updates),
}


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks membership",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--part", choices=PARTS, action="append", help="run only this part; can be repeated")
    parser.add_argument("--preset", default="nano", help="the model that the runs train")
    parser.add_argument("--rounds", type=int, default=16, help="rounds per volunteer")
    parser.add_argument("--histories", type=int, default=1000, help="the number of random histories")
    parser.add_argument("--updates", type=int, default=1_000_000, help="the length of the long run's history")
    arguments = parser.parse_known_args()[0]
    code = 0
    root = Path(tempfile.mkdtemp(prefix="membership-"))
    runs = Runs(root, arguments.preset, arguments.rounds)
    for part in arguments.part or PARTS:
        report = Report(__file__, parser=argparse.ArgumentParser(parents=[parser], add_help=False))
        print(f"working in {root}, which is kept if the benchmark fails", file=sys.stderr)
        PARTS[part](report, runs)
        code |= report.finish(part)
    if not code:
        shutil.rmtree(root)
    return code
