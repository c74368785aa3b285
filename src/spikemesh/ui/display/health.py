"""Put a node's health into words, for the dashboard and `spikemesh status`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Literal, assert_never

import msgspec

from spikemesh.advice import Interface, describe_remedies, end_sentence
from spikemesh.run.monitor import health
from spikemesh.run.monitor.explanations import explain
from spikemesh.run.monitor.statistics import SealerContact
from spikemesh.run.pause import describe_pause, get_pause_remedies
from spikemesh.utils.units import format_count, format_duration, quote_path


class HealthText(msgspec.Struct, frozen=True):
    """A node's health in one sentence, with advice if the user should act.

    `advice` has commands in backticks. Unlike `summary`, it may contain paths and URLs.
    """

    level: Literal["ok", "idle", "warning", "error"]
    summary: str
    advice: str = ""


def describe_health(state: health.Health | health.Notice, path: str | Path) -> HealthText:
    """Describe `state`. `path` is the node's folder."""
    if isinstance(state, health.Alert):
        return _describe_alert(state, path)
    folder = quote_path(path)
    match state:
        case health.NeverStarted():
            return HealthText("idle", "This node has not started yet.", f"Run `spikemesh join {folder}` to start it.")
        case health.Starting():
            return HealthText("idle", "This node is starting.")
        case health.Stopped():
            return _describe_stopped(state, folder)
        case health.Unresponsive():
            summary = f"This node is starting or stuck: it last reported {format_age(state.age_s)}."
            return HealthText("warning", summary, "If this lasts, check its terminal for errors, and restart it.")
        case health.Following():
            summary = f"This node is following the run {_describe_company(state)}, without training."
            return HealthText("ok", summary, _suggest_inviting(state, folder))
        case health.AboutToTrain():
            return HealthText("idle", "This node is about to start training.")
        case health.Training():
            merged = f"{state.num_own_updates:,} of the model's {format_count(state.num_updates, 'update')}"
            summary = f"This node is training {_describe_company(state)}, and has contributed {merged}."
            return HealthText("ok", summary, _suggest_inviting(state, folder))
        case health.Paused():
            remedies = get_pause_remedies(state.reason, path)
            advice = describe_remedies(remedies, Interface.COMMAND_LINE) if remedies else ""
            return HealthText("idle", f"Training is paused {describe_pause(state.reason, time.time())}.", advice)
        case health.Finished():
            summary = "Training is complete, and this node keeps serving its peers."
            return HealthText("ok", summary, _suggest_model_use(state, folder))
        case _:
            return _describe_problem(state)


def format_age(age_s: float) -> str:
    """Say when a node reported, as in `5 s ago`."""
    if age_s <= -health.STALE_AFTER_S:
        return f"{format_duration(-age_s)} in the future (check this machine's clock)"
    return f"{format_duration(age_s)} ago"


def describe_contact(contact: SealerContact, own_id: str, *, is_running: bool) -> str:
    """Say whether a sealer is reachable. A stopped node cannot tell, so this is empty for other nodes then."""
    if contact.id == own_id:
        return "this node"
    if not is_running:
        return ""
    state = {True: "reachable", False: "unreachable", None: "no direct contact"}[contact.is_reachable]
    if contact.silent_s is None or contact.silent_s < health.STALE_AFTER_S:
        return state
    return f"{state}, last heard from {format_age(contact.silent_s)}"


def _describe_alert(alert: health.Alert, path: str | Path) -> HealthText:
    is_error = isinstance(alert, health.DiskNearlyFull | health.NoLongerMember | health.WrongSum)
    problem, remedies = explain(alert, path)
    summary = end_sentence(problem[0].upper() + problem[1:])
    advice = describe_remedies(remedies, Interface.COMMAND_LINE)
    return HealthText("error" if is_error else "warning", summary, advice)


def _describe_stopped(state: health.Stopped, folder: str) -> HealthText:
    if state.is_done:
        return HealthText("idle", "Training is complete, and this node has stopped.", _suggest_model_use(state, folder))
    if state.is_attached and state.was_training:
        advice = "Start your training script again to continue."
    else:
        advice = f"Run `spikemesh join {folder}` to continue."
    if state.is_clean:
        return HealthText("idle", f"This node was stopped {format_age(state.age_s)}.", advice)
    return HealthText("error", f"This node stopped unexpectedly {format_age(state.age_s)}.", advice)


def _describe_problem(problem: health.QuietProblem) -> HealthText:
    match problem:
        case health.FilesLost():
            summary = "Some of this node's files are damaged, and no peer or bucket has delivered them yet."
            paths = ", ".join(problem.paths)
            advice = f"Run this node together with a node that is up to date, or restore these from a backup: {paths}"
            return HealthText("error", summary, advice)
        case health.PeersDiverged():
            summary = f"{format_count(problem.num_peers, 'peer')} computed other weights from the same updates."
            advice = "If most peers disagree, test this machine's memory. Otherwise tell the admin."
        case health.BucketUnreachable():
            summary = "A bucket is unreachable."
            advice = f"Check the connection and your credentials for {problem.url}. The error was: {problem.error}"
        case health.NoPeerReachable():
            summary = "No peer is reachable, so updates will be exchanged later."
            advice = "Check your network. If the peers have new addresses, join again with a fresh ticket."
        case health.BudgetNearlyFull():
            summary = "The disk budget is almost used up by updates that are not sealed yet."
            advice = "Ask a sealer to start their node, or restart this node with a higher `--keep-gb`."
        case health.RelayDown():
            summary = "The relay is unreachable, so only peers with a direct route can connect."
            advice = f"Check that this machine can reach {problem.relays}, or restart the node with another `--relay`."
        case health.LossNotFinite():
            summary = "The training loss is not finite."
            advice = "Check your dataset and lower the learning rate."
        case health.UpdateNotMerged():
            summary = "One of your latest updates was not merged."
            advice = f"It was {problem.reason}. If this repeats, check your dataset and hardware."
        case _:
            assert_never(problem)
    return HealthText("warning", summary, advice)


def _describe_company(state: health.Following | health.Training) -> str:
    links = []
    if state.num_peers:
        links.append(format_count(state.num_peers, "peer"))
    if state.has_bucket:
        links.append("a bucket")
    return f"with {' and '.join(links)}" if links else "alone"


def _suggest_inviting(state: health.Following | health.Training, folder: str) -> str:
    if state.num_peers or state.has_bucket:
        return ""
    return f"To invite others, send them the output of `spikemesh ticket {folder}`."


def _suggest_model_use(state: health.Stopped | health.Finished, folder: str) -> str:
    if state.is_attached:
        return f"To save the model, run `spikemesh export {folder} -o model.safetensors`."
    return f"To try the model, run `spikemesh generate {folder}`."
