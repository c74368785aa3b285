"""The output of the commands that moderate a run: previews and results.

A command such as `spikemesh admin ban` first passes an unsigned `Outcome` to `confirm_preview`, and signs its decision
only if that returns True. `print_outcome` then shows the result.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import typer

from spikemesh.errors import ModerationError, SpikemeshError
from spikemesh.run.admin.outcome import GuestWork, Outcome
from spikemesh.run.config.site_config import read_site_config
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.statistics import read_statistics
from spikemesh.ui.cli.render.text import escape_name, format_names, print_line
from spikemesh.utils.system.terminal import is_terminal
from spikemesh.utils.units import (
    ID_DIGITS,
    format_count,
    format_duration,
    format_token_progress,
    nats_to_bits,
    quote_path,
)

MAX_LISTED_GUESTS = 20


def format_time_since(time_s: float) -> str:
    """Say how long ago a Unix time was. It comes from another node's clock, which may be ahead."""
    return f"{format_duration(max(0.0, time.time() - time_s))} ago"


def confirm_preview(preview: Outcome, *, yes: bool) -> bool:
    """Show a preview and return whether to sign. A new sealer, guest or setting without a risk is signed at once."""
    if _is_harmless(preview):
        return True
    print("\n".join(_describe_preview(preview)), flush=True)
    if yes:
        return True
    return ask_to_continue()


def ask_to_continue() -> bool:
    """Ask on the terminal whether to do what a preview has described."""
    if not is_terminal(0):
        raise ModerationError("nothing was changed, because there is no terminal to confirm on. Pass --yes.")
    try:
        return typer.confirm("Continue?", err=True)
    except typer.Abort:
        raise KeyboardInterrupt from None


def print_outcome(outcome: Outcome, folder: Path) -> None:
    """Print the result of a command that has a preview. Each of these changes what a public run's site shows."""
    if not outcome.is_signed:
        print("nothing was changed")
        return
    for line in _describe_result(outcome, folder):
        print_line(line)
    print_line(describe_delivery(outcome, folder))
    _refresh_site(folder)


def _refresh_site(folder: Path) -> None:
    """Rewrite the node's site, if it has one. The decision is signed already, so a failure here is only reported."""
    try:
        if read_site_config(folder) is None:
            return
        from spikemesh.ui.site.folder import refresh_site
        from spikemesh.ui.site.publish import read_publishing

        run = RunFolder(folder)
        path = refresh_site(run, is_running=run.is_running)
        if read_publishing(run) is None:
            print_line(f"the site has changed, so upload it again: {path}")
        else:
            print_line(
                f"the site has changed. To publish it before your node does: spikemesh site {quote_path(folder)}"
            )
    except SpikemeshError as error:
        typer.echo(escape_name(f"could not rewrite the site: {error}"), err=True)


def describe_delivery(outcome: Outcome, folder: Path) -> str:
    """Describe whether the decision has left this machine."""
    if outcome.is_delivered:
        return "signed; another member or a bucket has it"
    command = f"`spikemesh join {quote_path(escape_name(folder))}`"
    stats = read_statistics(folder)
    has_other_members = stats is None or stats.sealing.has_other_members or len(stats.sealers) > 1
    if outcome.has_reset and has_other_members:  # Guests follow their only aggregator, and wait while it is away.
        return (
            f"signed, but NO OTHER MEMBER HAS IT YET. Keep {command} running until the other nodes have caught up. "
            "Until then they train on the old model, and that work may be lost. If this folder is lost first, the "
            "change never takes effect"
        )
    return f"signed; the other nodes receive it while {command} is running"


def _is_harmless(outcome: Outcome) -> bool:
    has_tokens_left = outcome.budget_tokens is not None and outcome.num_tokens < outcome.budget_tokens
    return (
        bool(outcome.added_sealers or outcome.approved_codes or (outcome.changes and has_tokens_left))
        and not outcome.risks
    )


def _describe_preview(preview: Outcome) -> Iterator[str]:
    if preview.added_sealers:
        yield f"this names the {preview.sealer_title.noun} {', '.join(preview.added_sealers)}"
    elif preview.changes:
        yield from _describe_changes(preview, "this changes")
    else:
        yield from _describe_removal(preview)
    for risk in preview.risks.values():
        yield f"warning: {risk}"


def _describe_removal(preview: Outcome) -> Iterator[str]:
    title = preview.sealer_title
    yield from _describe_state(preview)
    if preview.banned_guests:
        yield f"this bans {format_count(len(preview.banned_guests), 'guest')} for good:"
        yield from _list_guests(preview.banned_guests)
    guest_keys = {guest.key for guest in preview.banned_guests}
    if other_keys := [key for key in preview.excluded_keys if key not in guest_keys]:
        yield f"this excludes {_format_keys(other_keys)}"
    if preview.withdrawn_links:
        yield f"this withdraws the link {format_names(preview.withdrawn_links)}, for good"
    if preview.withdrawn_codes:
        yield f"this withdraws the approval of {_format_codes(preview.withdrawn_codes)}, for good"
    if preview.unpublished_keys:
        yield f"this also excludes peers that have not published yet: {_format_keys(preview.unpublished_keys)}"
    if preview.revoked_invites:
        yield f"this revokes the invite {format_names(preview.revoked_invites)}"
    if preview.kept_keys:
        yield f"the invite's other users stay members: {_format_keys(preview.kept_keys)}"
    if preview.removed_sealers:
        yield f"this removes the {title.noun} {_format_keys(preview.removed_sealers)}, for good"
    if preview.removes_own_sealer:
        yield f"warning: this removes YOUR OWN NODE as {title.with_article}"
    yield from _describe_unseen_sealers(preview)
    yield from _describe_sum(preview)
    removed = format_count(preview.num_removed_updates, "update")
    yield f"this removes {removed} ({preview.num_removed_tokens:,} tokens of training) and keeps {preview.num_updates}"
    yield from _describe_removed_guests(preview.removed_guests)
    if preview.num_unlisted_aggregates:
        yield f"this also removes {_describe_unlisted(preview)}"
    if preview.num_returned_tokens:
        yield f"this returns {preview.num_returned_tokens:,} tokens to the budget, and their updates stay in the model"
    if (preview.removed_updates or preview.num_returned_tokens) and preview.budget_tokens is not None:
        yield from _describe_remaining(preview)
    if preview.num_restored_updates:
        restored = format_count(preview.num_restored_updates, "other update")
        yield f"the restore point has {restored}, which will count again"
    if preview.loss_before_nats is not None and preview.loss_after_nats is not None:
        # Only the built-in model can be evaluated here, so the unit is always its own.
        before = nats_to_bits(preview.loss_before_nats)
        after = nats_to_bits(preview.loss_after_nats)
        yield f"evaluation loss: {before:.4g} bpb now, {after:.4g} bpb afterward"


def _describe_removed_guests(guests: Sequence[GuestWork]) -> Iterator[str]:
    if guests:
        yield f"the removed aggregates hold the work of {format_count(len(guests), 'guest')}:"
    yield from _list_guests(guests)


def _list_guests(guests: Sequence[GuestWork]) -> Iterator[str]:
    for guest in guests[:MAX_LISTED_GUESTS]:
        work = f"{format_count(guest.num_updates, 'update')}, {guest.num_tokens:,} tokens"
        yield f"  {guest.key[:ID_DIGITS]} {escape_name(guest.name)}: {work}"
    if others := guests[MAX_LISTED_GUESTS:]:
        num_tokens = sum(guest.num_tokens for guest in others)
        yield f"  and {len(others)} more with {num_tokens:,} tokens"


def _describe_unlisted(outcome: Outcome) -> str:
    return f"{format_count(outcome.num_unlisted_aggregates, 'aggregate')} whose guests and tokens are not listed yet"


def _describe_changes(outcome: Outcome, verb: str) -> Iterator[str]:
    for notice in outcome.dataset_notices:
        if notice.level == "info":
            yield from str(notice).splitlines()
    yield f"{verb} the run: {', '.join(outcome.changes)}"
    yield from _describe_remaining(outcome)


def _describe_remaining(outcome: Outcome) -> Iterator[str]:
    assert outcome.budget_tokens is not None
    progress = format_token_progress(outcome.num_tokens, outcome.budget_tokens)
    if outcome.num_tokens < outcome.budget_tokens:
        yield f"that leaves the run at {progress}. Running workers train the rest, even if they have finished"
    else:
        yield f"that leaves the run at {progress}, so no worker trains any further"


def _describe_state(preview: Outcome) -> Iterator[str]:
    if preview.newest_update_s is None:
        yield "this node has no updates"
    else:
        yield f"this node's newest update is from {format_time_since(preview.newest_update_s)}"


def _describe_unseen_sealers(outcome: Outcome) -> Iterator[str]:
    title = outcome.sealer_title
    if outcome.unseen_sealers and outcome.revoked_invites:
        keys = _format_keys(outcome.unseen_sealers)
        yield f"these {title.plural} stay, and the run does not know which invite they have: {keys}"
        yield "if one belongs to the same person, ban it by its key"
    elif outcome.unknown_sealers and (outcome.added_sealers or outcome.removed_sealers):
        keys = _format_keys(outcome.unknown_sealers)
        yield f"this node has never heard from these {title.plural}, so check that their keys are right: {keys}"


def _describe_sum(preview: Outcome) -> Iterator[str]:
    hint = f"Ask for the file, and pass it to `--restore` of `{preview.sealer_title.command}`"
    if preview.wrong_sum_signer is not None:
        yield f"this node has found a wrong sum, signed by {preview.wrong_sum_signer[:ID_DIGITS]}"
    if preview.to_initial_weights:
        yield "it has no restore point from before that, so this returns to the INITIAL WEIGHTS: all training is lost"
        yield f"a member may have a better point. {hint}"
    elif preview.restore_point is not None:
        yield f"this returns to the restore point {escape_name(preview.restore_point)}"
    elif preview.removed_sealers and preview.num_unchecked_updates:
        unchecked = format_count(preview.num_unchecked_updates, "update")
        yield f"this node could not check the sum of the first {unchecked}, so a forgery in it would stay"
        yield f"a member may have the model from before one. {hint}"


def _describe_result(outcome: Outcome, folder: Path) -> Iterator[str]:
    title = outcome.sealer_title
    if len(outcome.banned_guests) > 1:
        yield f"banned {len(outcome.banned_guests):,} guests"
    elif outcome.excluded_keys or outcome.unpublished_keys:
        yield f"excluded {_format_keys(outcome.excluded_keys + outcome.unpublished_keys)}"
    if outcome.approved_codes:
        yield f"approved {_format_codes(outcome.approved_codes)}. A waiting PC starts by itself"
    if outcome.withdrawn_links:
        yield f"withdrew the link {format_names(outcome.withdrawn_links)}"
    if outcome.withdrawn_codes:
        yield f"withdrew the approval of {_format_codes(outcome.withdrawn_codes)}"
    if outcome.revoked_invites:
        yield f"revoked the invite {format_names(outcome.revoked_invites)}, so its ticket admits nobody else"
    if outcome.kept_keys:
        yield f"the invite's other users stay members: {_format_keys(outcome.kept_keys)}"
        command = f"spikemesh admin ban {quote_path(folder)} --invite {quote_path(outcome.revoked_invites[0])}"
        yield f"if those keys belong to the same person, also run: {command}"
    if outcome.num_returned_tokens:
        yield f"returned {outcome.num_returned_tokens:,} tokens to the budget"
    if outcome.changes and _is_harmless(outcome):  # Otherwise the preview has said this.
        yield from _describe_changes(outcome, "changed")
    if outcome.added_sealers:
        yield f"named the {title.noun} {', '.join(outcome.added_sealers)}"
    if outcome.removed_sealers:
        yield f"removed the {title.noun} {_format_keys(outcome.removed_sealers)}"
    if outcome.added_sealers or outcome.removed_sealers:
        yield f"the run now has {format_count(len(outcome.sealers), title.noun)}"
    yield from _describe_unseen_sealers(outcome)
    if outcome.to_initial_weights:
        yield "returned to the initial weights"
    if outcome.restore_point is not None:
        yield f"returned to the restore point {outcome.restore_point}"
    if outcome.removed_updates:
        yield f"removed {format_count(outcome.num_removed_updates, 'update')}; the model now has {outcome.num_updates}"
    if outcome.num_unlisted_aggregates:
        yield f"also removed {_describe_unlisted(outcome)}"
    if outcome.pin is not None:
        yield f"the model from before is pinned as {outcome.pin}, so that you can roll back to it"
        yield f"once you no longer need it, run: spikemesh config {quote_path(folder)} --release-pins"


def _format_codes(codes: Sequence[str]) -> str:
    return codes[0] if len(codes) == 1 else format_count(len(codes), "PC")


def _format_keys(keys: Sequence[str]) -> str:
    """List all keys, because the admin must check each one."""
    return ", ".join(key[:ID_DIGITS] for key in keys)
