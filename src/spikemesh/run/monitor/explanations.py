"""Word a node's alerts, once for the log, the dashboard and `spikemesh status`."""

from __future__ import annotations

from pathlib import Path
from typing import assert_never

from spikemesh.advice import Explanation, Remedy, Task
from spikemesh.run.monitor import health
from spikemesh.run.monitor.loss_advice import explain_loss
from spikemesh.run.monitor.statistics import AuditFinding
from spikemesh.utils.units import ID_DIGITS, format_bytes, format_duration


def explain(warning: health.Alert, folder: str | Path | None = None) -> Explanation:
    """Return the problem and its remedies, whose commands name `folder` if it is given."""
    match warning:
        case health.DiskNearlyFull():
            problem = f"the disk is nearly full, with {format_bytes(warning.free_bytes)} left"
            return Explanation(problem, [Remedy("free some space"), Remedy("lower the disk budget", keep_gb=...)])
        case health.NoLongerMember():
            cause = "banned this node" if warning.role == "banned" else "revoked this node's invite"
            problem = f"the admin has {cause}, so it can only follow the run"
            return Explanation(problem, [Remedy("ask the admin for a new ticket")])
        case health.NeuronsSilent():
            problem = f"the neurons have almost stopped firing (rate {warning.spike_rate:.4f}), so they cannot learn"
            remedy = Remedy("continue at a lower train.learning_rate in a new run", Task.CONTINUE_RUN, path=folder)
            return Explanation(problem, [remedy])
        case health.LossRisen():
            return explain_loss(warning, folder)
        case health.NoSealerReachable():
            problem = f"no sealer is reachable, and none has been heard from for {format_duration(warning.silent_s)}"
            return _explain_missing_seal(problem, warning.budget)
        case health.SealOverdue():
            problem = f"the newest updates have been waiting for a sealer for {format_duration(warning.due_s)}"
            return _explain_missing_seal(problem, warning.budget)
        case health.NoSealer():
            problem = "this run has no sealer, so training will pause when the disk budget is full"
            return Explanation(problem, [Remedy("the admin should name one", Task.ADD_SEALER)])
        case health.OnlyOneSealer():
            problem = (
                "this run has only one sealer (a node that signs the sum of all updates), so training will pause if "
                "that node stays offline for long"
            )
            remedy = Remedy("for a long run, the admin should name a second one by its node's key", Task.ADD_SEALER)
            return Explanation(problem, [remedy])
        case health.WrongSum():
            return _explain_wrong_sum(warning.signer[:ID_DIGITS])
        case AuditFinding():
            return _explain_finding(warning)
        case _:
            assert_never(warning)


def _explain_missing_seal(problem: str, budget: health.BudgetLeft) -> Explanation:
    if budget.time_s is None:
        outlook = f"Training pauses when the disk budget is full, and {budget.fraction:.0%} of it is left"
    elif budget.time_s > 0:
        outlook = f"At this rate, the disk budget is full in about {format_duration(budget.time_s)}"
    else:
        outlook = "The disk budget is full"
    remedies = [
        Remedy("ask a sealer to start their node"),
        Remedy("ask the admin to name another sealer", Task.ADD_SEALER),
        Remedy("raise the budget", keep_gb=...),
    ]
    return Explanation(f"{problem}. {outlook}", remedies)


def _explain_wrong_sum(signer: str) -> Explanation:
    problem = (
        f"the key {signer} has signed a model that is not the sum of its updates. "
        "It may have built on another sealer's mistake"
    )
    remedies = [
        Remedy("the admin should remove the sealer at fault", Task.REMOVE_SEALER),
        Remedy("return to an earlier restore point", Task.ROLLBACK),
    ]
    return Explanation(problem, remedies)


def _explain_finding(found: AuditFinding) -> Explanation:
    key = found.key[:ID_DIGITS]
    update = found.update[:ID_DIGITS]
    match found.finding:
        case "reset_pending":
            problem = (
                f"the admin has signed a {found.kind}, but its model has not reached this node. Training done until it "
                "arrives may be discarded"
            )
            remedy = Remedy("the admin should deliver it from the folder where it was signed", Task.SYNC)
        case "removal_lost":
            problem = f"the admin's {found.kind} has lost to a rival decision, so the update {update} counts again"
            task = Task.RETRACT if found.kind == "retraction" else Task.ROLLBACK
            remedy = Remedy("the admin should repeat it", task)
        case "sealer_not_removed":
            problem = f"the key {key} is no longer a sealer, but the model may still build on its seals"
            remedy = Remedy("the admin should remove it again", Task.REMOVE_SEALER)
        case "sealed_after_ban":
            problem = f"updates of {key}, up to {update}, were sealed after the admin had excluded that key"
            remedy = Remedy("if they are harmful, the admin should remove them", Task.RETRACT)
        case _:
            assert_never(found.finding)
    return Explanation(problem, [remedy])
