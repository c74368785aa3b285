"""Word the warning about a merged model that has become worse, once for the log, the dashboard and `status`."""

from __future__ import annotations

from pathlib import Path

from spikemesh.advice import Explanation, Remedy, Task
from spikemesh.run.monitor.health import LossRisen
from spikemesh.run.monitor.statistics import Regression
from spikemesh.utils.units import format_count, format_loss

OWN_CAUSES = "overfitting, too high a learning rate, or training data that differs from the held-out data"


def explain_loss(warning: LossRisen, folder: str | Path | None = None) -> Explanation:
    """Say how much worse the merged model is, what has probably caused that, and what to do."""
    regression = warning.regression
    best = format_loss(regression.best_loss_nats, is_attached=warning.is_attached)
    loss = format_loss(regression.loss_nats, is_attached=warning.is_attached)
    rise = f"the merged model's loss on this worker's held-out data has risen from {best} to {loss}"
    problem = f"{rise}. Since its best, {_describe_workers(regression)}"

    train_less = Remedy("train for fewer steps or with a lower learning rate")
    train_together = Remedy("let all workers train at the same time and finish together")
    roll_back = Remedy("ask the admin to return to the better model", Task.ROLLBACK)
    log = Task.LOG if warning.is_attached else Task.MEASURE_UPDATES
    find_update = Remedy("look for a harmful update", log, path=folder)
    if not regression.num_others:
        return Explanation(f"{problem}. The likely cause is {OWN_CAUSES}", [train_less, roll_back])
    if regression.is_seen_by_all:
        cause = f"Whoever trained them measured a rise too, so the likely cause is {OWN_CAUSES}"
        return Explanation(f"{problem}. {cause}", [train_less, find_update])
    remedies = [train_together, roll_back] if regression.num_lone_updates else [train_together, find_update]
    return Explanation(f"{problem}, probably on different data", remedies)


def _describe_workers(regression: Regression) -> str:
    if not regression.num_others:
        return f"only this worker trained, for {format_count(regression.num_own_updates, 'update')}"
    if regression.num_lone_updates:
        return f"{regression.names[0]} trained on alone for {format_count(regression.num_lone_updates, 'update')}"
    names = [*regression.names]
    if regression.num_others > len(names):
        names.append(format_count(regression.num_others - len(names), "other"))
    others = names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
    text = f"{others} trained for {format_count(regression.num_other_updates, 'update')}"
    if regression.num_own_updates:
        return f"this worker trained for {format_count(regression.num_own_updates, 'update')}, and {text}"
    return text
