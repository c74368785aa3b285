"""Compare the loss of pooled guests with that of as many members, with and without attacks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from benchmarks.common.report import Report
from benchmarks.swarm.public_run_parts.attacks import DESCRIPTIONS, Attack
from benchmarks.swarm.public_run_parts.loss_runs import Run, measure
from spikemesh.swarm.codec import Rejection

MAX_LOSS_RATIO = 1.02
MAX_ATTACKED_LOSS_RATIO = 1.03
MIN_USED_PERCENT = 95

GUESTS = Run(workers=16, sealers=3)
MANY_GUESTS = Run(workers=64, sealers=3)
TWICE_THE_MEMBERS = Run(workers=2 * GUESTS.workers, rounds=GUESTS.rounds // 2)
FEW_GUESTS = Run(workers=3, rounds=16, sealers=1, has_defaults=True)


def measure_guests(report: Report) -> None:
    _report_honest_run(report, GUESTS, has_targets=True)


def measure_many_guests(report: Report) -> None:
    _report_honest_run(report, MANY_GUESTS, has_targets=True)


def measure_few_guests(report: Report) -> None:
    _report_honest_run(report, FEW_GUESTS, has_targets=False)


def measure_attacks(report: Report) -> None:
    members = measure(replace(GUESTS, sealers=0), report.arguments.rerun)
    for attack in Attack:
        result = measure(replace(GUESTS, attack=attack), report.arguments.rerun)
        note = (
            f"{GUESTS.workers} further keys {DESCRIPTIONS[attack]}. Their updates: {_describe(result['attacking'])}. "
            f"The honest ones: {_describe(result['honest'])}"
        )
        ratio = result["loss"] / members["loss"]
        report.at_most(f"{attack}.loss_ratio", ratio, "times", target=MAX_ATTACKED_LOSS_RATIO, note=note)

    # Attackers who really train spend the budget in fewer rounds. This shows what that costs without any attack.
    ratio = measure(TWICE_THE_MEMBERS, report.arguments.rerun)["loss"] / members["loss"]
    note = f"{TWICE_THE_MEMBERS.workers} honest members with the same budget, for comparison with `{Attack.SCALED}`"
    report.record("twice_the_members.loss_ratio", ratio, "times", note=note)


def _report_honest_run(report: Report, run: Run, *, has_targets: bool) -> None:
    members = measure(replace(run, sealers=0), report.arguments.rerun)
    guests = measure(run, report.arguments.rerun)
    note = f"{guests['loss']} bits per byte with {run.workers} guests, and {members['loss']} with as many members"
    target = MAX_LOSS_RATIO if has_targets else None
    report.at_most("loss_ratio", guests["loss"] / members["loss"], "times", target=target, note=note)
    for name, counts in (("used", guests["honest"]), ("used_in_last_quarter", guests["honest_last_quarter"])):
        # Members also lose the rounds that are under way when the budget is spent.
        num_in_time = sum(counts.values()) - counts.get(Rejection.FINISHED, 0)
        note = f"of the updates that arrived before the budget was spent. All updates: {_describe(counts)}"
        target = MIN_USED_PERCENT if has_targets else None
        report.at_least(name, 100 * counts.get("used", 0) / num_in_time, "%", target=target, note=note)


def _describe(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{count} {outcome}" for outcome, count in sorted(counts.items(), key=lambda item: -item[1]))
