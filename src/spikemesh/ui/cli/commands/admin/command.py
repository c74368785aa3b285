"""`spikemesh admin` and its subcommands, which invite members and moderate a run.

This module only parses and prints, and `run.admin` does the work. The commands that have a preview
go through `Run`, which shows it before it signs the decision. `LANGUAGE_MODEL` supplies the functions that need
the model, such as measuring the held-out loss.

`run.admin.commands` is imported inside the functions that use it, because it needs the optional `node` dependencies,
and `members` and `log` must work without them.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import PeerUnreachable
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.admin.history import LogEntry, Member, read_log, read_members
from spikemesh.run.config.parsing import check_invite_name
from spikemesh.run.folder import RunFolder
from spikemesh.run.handle import Run
from spikemesh.run.model_functions import ModelFunctions
from spikemesh.run.pause import YEAR_3000_S
from spikemesh.ui.cli.arguments import Subcommand, usage_errors
from spikemesh.ui.cli.commands.admin import door
from spikemesh.ui.cli.commands.admin.steer import steer
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, JSON_OPTION, OUTDATED_OPTION, YES_OPTION
from spikemesh.ui.cli.render.moderation import (
    MAX_LISTED_GUESTS,
    confirm_preview,
    describe_delivery,
    format_time_since,
    print_outcome,
)
from spikemesh.ui.cli.render.text import escape_name, format_names, print_json, print_table
from spikemesh.ui.display.progress import show_progress
from spikemesh.utils.units import ID_DIGITS, format_bytes, format_count, quote_path

admin = typer.Typer(
    help="Invite members, and steer and moderate a run.\n\n"
    "Any member can run `members`, `log` and `sync`, and see the settings. Everything else needs the run's admin key.",
    no_args_is_help=True,
)

NODE_KEY_ARGUMENT = typer.Argument(
    metavar="KEY",
    help="The node's key, which its owner finds in the row `node` of `spikemesh status`. The first digits suffice for "
    "a member that your node knows.",
)
REMOVE_OPTION = typer.Option("--remove", help="Take this role away from the node. That is permanent.")
RESTORE_OPTION = typer.Option(
    metavar="POINT",
    help="With --remove, also return to this restore point: a path from `spikemesh status`, or a file that a member "
    "has sent you.",
)


def _open_run(folder: Path, *, yes: bool) -> Run:
    """Return a run that shows a preview before it signs a decision, and asks for confirmation if necessary."""
    confirm = partial(confirm_preview, yes=yes)
    return Run(RunFolder.open_existing(folder), LANGUAGE_MODEL, confirm=confirm)


@admin.command(cls=Subcommand)
def invite(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name for the invite, such as that of its recipient.")],
    guest: Annotated[
        str | None,
        typer.Option(
            metavar="KEY",
            help="Instead of creating a ticket, approve the guest with this code or key under that name.",
        ),
    ] = None,
) -> None:
    """Create a ticket for one person, or invite a guest. You can revoke either later.

    Whoever has the ticket is a member and can change the model, so send it privately. It works on any number of
    machines until you run `spikemesh admin ban FOLDER --invite NAME`. Only the run's admin can create invites.

    In a public run, --guest is like `spikemesh admin approve` for one PC, and makes nobody a member.

    \b
    Examples:
      spikemesh admin invite my-run alice
      spikemesh admin invite my-run bob --guest KEY
    """
    with usage_errors("NAME"):
        name = check_invite_name(name)
    if guest is not None:
        print_outcome(_open_run(folder, yes=True).invite_guest(name, guest), folder)
        return
    run = RunFolder.open_existing(folder)
    from spikemesh.run.admin import commands

    outcome = commands.invite(run, LANGUAGE_MODEL, name)
    print(outcome.ticket)
    typer.echo(describe_delivery(outcome, folder), err=True)


for command in (door.approve, door.link, door.open, door.close, steer):
    admin.command(cls=Subcommand)(command)


@admin.command(cls=Subcommand)
def aggregator(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    key: Annotated[str, NODE_KEY_ARGUMENT],
    remove: Annotated[bool, REMOVE_OPTION] = False,
    restore: Annotated[str | None, RESTORE_OPTION] = None,
    force: Annotated[bool, OUTDATED_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
) -> None:
    """In a public run, let a node screen and combine guests' updates, or end that.

    The run continues without the admin while any aggregator is online. An aggregator is trusted with the weights, but
    cannot invite, ban or roll back. If your node has found a wrong sum, removing an aggregator also returns to your
    newest restore point from before it. Only the run's admin can name or remove aggregators.

    \b
    Examples:
      spikemesh admin aggregator my-run 3fa85c01d2
      spikemesh admin aggregator my-run 3fa85c01d2 --remove
      spikemesh admin aggregator my-run 3fa85c01d2 --remove --restore from-alice.zip
    """
    _check_removal_options(remove=remove, restore=restore, force=force)
    run = _open_run(folder, yes=yes)
    outcome = run.remove_aggregator(key, restore=restore, force=force) if remove else run.add_aggregator(key)
    print_outcome(outcome, folder)


@admin.command(cls=Subcommand)
def sealer(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    key: Annotated[str, NODE_KEY_ARGUMENT],
    remove: Annotated[bool, REMOVE_OPTION] = False,
    restore: Annotated[str | None, RESTORE_OPTION] = None,
    force: Annotated[bool, OUTDATED_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
) -> None:
    """In a private run, let a member's node seal updates, or end that.

    The run continues without the admin while any sealer is online. A sealer is trusted with the weights, but cannot
    invite, ban or roll back. If your node has found a wrong sum, removing a sealer also returns to your newest restore
    point from before it. Only the run's admin can name or remove sealers.

    \b
    Examples:
      spikemesh admin sealer my-run 3fa85c01d2
      spikemesh admin sealer my-run 3fa85c01d2 --remove
      spikemesh admin sealer my-run 3fa85c01d2 --remove --restore from-alice.zip
    """
    _check_removal_options(remove=remove, restore=restore, force=force)
    run = _open_run(folder, yes=yes)
    outcome = run.remove_sealer(key, restore=restore, force=force) if remove else run.add_sealer(key)
    print_outcome(outcome, folder)


def _check_removal_options(*, remove: bool, restore: str | None, force: bool) -> None:
    if not remove and (restore is not None or force):
        raise typer.BadParameter("--restore and --force apply only with --remove.")


@admin.command(cls=Subcommand)
def lift_limit(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    key: Annotated[str, typer.Argument(metavar="KEY", help="The first digits of the guest's key, or its code.")],
    undo: Annotated[bool, typer.Option("--undo", help="Apply the limit again.")] = False,
) -> None:
    """Let a fast guest count for all its tokens.

    For its weight and for the budget, a guest otherwise counts for at most four times the median guest's tokens. Its
    credit is whole either way. Nothing checks the tokens that a guest claims, so do this only if you trust its owner.

    \b
    Examples:
      spikemesh admin lift-limit my-run 3fa85c01d2
    """
    print_outcome(_open_run(folder, yes=True).lift_limit(key, undo=undo), folder)


@admin.command(cls=Subcommand)
def members(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    all_guests: Annotated[
        bool, typer.Option("--all", help=f"List all guests, instead of the {MAX_LISTED_GUESTS} with the most tokens.")
    ] = False,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """List a run's members and guests, their roles and updates, and the invites.

    A node appears here once it has published an update, or the admin has given it a role. Its name and its tokens come
    from its updates, and it chooses them itself, so identify a person by their invite.

    A guest appears once an aggregator has used one of its updates. Its reputation is near 0 if its updates are noise.
    It is established while its updates pass screening. Both are as of the last aggregate that lists the guest. On an
    aggregator, `spikemesh status` shows the current reputation of those whom it screens out.
    """
    run = RunFolder.open_existing(folder)
    result = read_members(run)
    if as_json:
        print_json(result)
        return
    rows = [
        (
            member.key[:ID_DIGITS],
            "(no update yet)" if member.last_time_s is None else member.name,
            member.role,
            member.invite,
            member.num_updates,
            member.num_removed,
            f"{member.num_tokens:,}",
            "" if member.last_time_s is None else format_time_since(member.last_time_s),
        )
        for member in result.members
        if not _is_guest(member)
    ]
    counts = ("updates", "removed", "tokens")
    print_table(("key", "name", "role", "invite", *counts, "last update"), rows, right=counts)
    if guests := [member for member in result.members if _is_guest(member)]:
        _print_guests(guests, len(guests) if all_guests else MAX_LISTED_GUESTS)
    title = run.read_genesis().sealer_title
    print(f"\n{title.plural}: {', '.join(key[:ID_DIGITS] for key in result.sealers) or 'none'}")
    print(f"active invites: {escape_name(', '.join(result.active_invites)) or 'none'}")
    if result.approved_codes:
        named = [f"{name} ({code})" for code, name in result.approved_codes.items() if name]
        print(escape_name(", ".join([f"approved PCs: {len(result.approved_codes):,}", *named])))
    if result.links:
        links = (f"{link.name} ({link.num_used} of {link.num_pcs} PCs)" for link in result.links)
        print(f"personal links: {escape_name(', '.join(links))}")
    if result.revoked_invites:
        print(f"revoked invites: {escape_name(', '.join(result.revoked_invites))}")


def _is_guest(member: Member) -> bool:
    return member.standing is not None and member.role in ("guest", "banned")


def _print_guests(guests: Sequence[Member], limit: int) -> None:
    def describe_standing(guest: Member) -> str | None:
        if guest.role == "banned":
            return "banned"
        return "above the limit" if guest.is_above_limit else guest.standing

    standings = ", ".join(f"{count} {text}" for text, count in Counter(map(describe_standing, guests)).most_common())
    num_tokens = sum(guest.num_tokens for guest in guests)
    print(f"\n{format_count(len(guests), 'guest')} with {num_tokens:,} tokens: {standings}")
    rows = [
        (
            guest.key[:ID_DIGITS],
            guest.name,
            guest.code,
            "open door" if guest.is_from_open_door else guest.invite or "approval",
            describe_standing(guest),
            f"{guest.reputation:.2f}",
            guest.num_updates,
            guest.num_removed,
            f"{guest.num_tokens:,}",
            format_time_since(guest.last_time_s or 0),
        )
        for guest in sorted(guests, key=lambda guest: -guest.num_tokens)[:limit]
    ]
    numbers = ("reputation", "updates", "removed", "tokens")
    print_table(("key", "name", "code", "came by", "standing", *numbers, "last update"), rows, right=numbers)
    if len(guests) > limit:
        print(f"and {len(guests) - limit} more; --all lists them")


@admin.command(cls=Subcommand)
def log(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=0, help="Show this many of the newest updates. 0 shows all.")
    ] = 20,
    measure: Annotated[
        bool,
        typer.Option(
            "--measure",
            help="Measure how each listed update changed the evaluation loss. Use this to find a harmful update, "
            "because its worker can report any number.",
        ),
    ] = False,
    as_json: Annotated[bool, JSON_OPTION] = False,
) -> None:
    """List a run's updates, oldest first.

    Each row shows who published an update, when, its size, and how it changed the loss. For the built-in model, that is
    in bits per byte (bpb). Pass an update's ID to `spikemesh admin retract` or `spikemesh admin rollback`. An aggregate
    is the sum of some guests' updates, and those of one round share a row. `--json` lists the node that has published
    them, and all their guests.

    \b
    Example:
      spikemesh admin log my-run --measure -n 50
    """
    run = RunFolder.open_existing(folder)
    with show_progress(hidden=as_json) as progress:
        entries = read_log(run, LANGUAGE_MODEL, limit=limit or None, measure=measure, progress=progress)
    if as_json:
        print_json(entries)
    elif not entries:
        print("this node has no updates yet")
    else:
        _print_entries(entries, LANGUAGE_MODEL.for_run(run.read_genesis()), measure=measure)
        if any(entry.guests is not None for entry in entries):
            print(f"\n`spikemesh admin members {quote_path(escape_name(folder))} --all` shows the key of each guest")


def _print_entries(entries: Sequence[LogEntry], model: ModelFunctions, *, measure: bool) -> None:
    unit = model.loss_unit
    numbers = ["round", "size", f"change ({unit.symbol})" if unit.symbol else "loss change"]
    if measure:
        numbers.append(f"loss ({unit.symbol})" if unit.symbol else "loss")
    rows = [_format_row(entry, unit.scale, measure=measure) for entry in entries]
    print_table(("update", "time", "worker", "name", "invite", *numbers, ""), rows, right=numbers)
    if any(entry.loss_source == "worker" for entry in entries):
        suggests_measuring = not measure and model.make_evaluator is not None
        hint = "; --measure checks it" if suggests_measuring else ""
        print(f"\n* as reported by the worker{hint}")


def _format_row(entry: LogEntry, loss_scale: float, *, measure: bool) -> tuple[object, ...]:
    mark = "*" if entry.loss_source == "worker" else " "
    loss = "" if entry.loss_nats is None else f"{loss_scale * entry.loss_nats:.4g}"
    worker = entry.worker[:ID_DIGITS]
    name = entry.name
    if entry.guests is not None:  # Next to these names, the signer's key would be taken for a guest's, and banned.
        aggregates = "aggregate" if len(entry.aggregates) <= 1 else f"{len(entry.aggregates)} aggregates"
        guests = format_count(len(entry.guests), "guest") if entry.guests else "unlisted guests"
        worker = f"({aggregates} of {guests})"
        name = format_names([guest.name or guest.key[:ID_DIGITS] for guest in entry.guests])
    return (
        entry.id[:ID_DIGITS],
        time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(min(entry.time_s, YEAR_3000_S))),
        worker,
        name,
        entry.invite if entry.guests is None else "",
        entry.round,
        format_bytes(entry.num_bytes),
        "" if entry.loss_change_nats is None else f"{loss_scale * entry.loss_change_nats:+.3g}{mark}",
        *([loss] if measure else []),
        _describe_state(entry),
    )


def _describe_state(entry: LogEntry) -> str:
    if entry.state != "merged":
        return entry.state
    if entry.share == 0:
        return "does not count after an outage"
    return "" if entry.share == 1 else f"counts {entry.share:.0%} after an outage"


@admin.command(cls=Subcommand)
def ban(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    key: Annotated[
        str | None,
        typer.Argument(
            metavar="KEY", help="A guest's code, or the first digits of a key from `spikemesh admin members`."
        ),
    ] = None,
    invite: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Ban this invite, and with it every key that has used it. Or withdraw a guest's approval or link.",
        ),
    ] = None,
    retract: Annotated[bool, typer.Option("--retract", help="Also remove all earlier updates of these keys.")] = False,
    force: Annotated[bool, OUTDATED_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
) -> None:
    """Stop a worker from contributing. Its earlier updates stay.

    Banning a key also revokes its invite, because the banned person could otherwise return with a new key. The other
    keys stay members if your node has an update that they have published under that invite. Anyone else who has its
    ticket needs a new one. If the invite belongs to one person, ban the invite.
    A node that seals updates or combines those of guests also loses that role.

    Guests' updates are added up in aggregates, which are removed in whole rounds. For a guest or an aggregator,
    --retract therefore also removes other guests' work, and the command first lists whose.

    To undo the damage that an update has done, also use `spikemesh admin rollback`. Only the run's admin can ban.

    \b
    Examples:
      spikemesh admin ban my-run 3fa85c01d2
      spikemesh admin ban my-run --invite alice
    """
    if (key is None) == (invite is None):
        raise typer.BadParameter("expected either a KEY or --invite NAME. `spikemesh admin members` lists both.")
    run = _open_run(folder, yes=yes)
    outcome = run.ban(key, invite=invite, retract=retract, force=force)
    print_outcome(outcome, folder)


@admin.command(cls=Subcommand)
def ban_guests(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    name: Annotated[
        str | None, typer.Option(metavar="PATTERN", help="Only guests whose name matches, with * and ? as wildcards.")
    ] = None,
    fewer_tokens: Annotated[
        str | None, typer.Option(metavar="N", help="Only guests with credit for fewer tokens, such as 500k or 2M.")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(metavar="DURATION", help="Only guests whose first credit is at most this old, such as 90m or 2h."),
    ] = None,
    failed: Annotated[bool, typer.Option("--failed", help="Only guests that are no longer established.")] = False,
    open_door: Annotated[
        bool, typer.Option("--open-door", help="Only guests that came in while the run was open.")
    ] = False,
    retract: Annotated[bool, typer.Option("--retract", help="Also remove all rounds with their work.")] = False,
    force: Annotated[bool, OUTDATED_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
) -> None:
    """Ban all guests that meet some conditions.

    A guest must meet every condition that you give. The command first shows how many do, and lists those with the most
    tokens. It never bans a member or an invited guest. Their tokens return to the budget. Only the run's admin can ban.

    If the run is open, first run `spikemesh admin close`, or the banned can return with new keys.

    \b
    Examples:
      spikemesh admin ban-guests my-run --open-door
      spikemesh admin ban-guests my-run --since 6h --fewer-tokens 2M
      spikemesh admin ban-guests my-run --name "bot-*"
    """
    run = _open_run(folder, yes=yes)
    with usage_errors():
        outcome = run.ban_guests(
            name=name,
            fewer_tokens=fewer_tokens,
            since=since,
            failed=failed,
            open_door=open_door,
            retract=retract,
            force=force,
        )
    print_outcome(outcome, folder)


@admin.command(cls=Subcommand)
def retract(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    updates: Annotated[
        list[str], typer.Argument(metavar="UPDATE...", help="The first digits of each ID from `spikemesh admin log`.")
    ],
    force: Annotated[bool, OUTDATED_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
) -> None:
    """Remove updates from the model, exactly.

    The command first shows whose work would be lost, and the evaluation loss with and without them. Later
    updates stay. If others have already trained on top of a harmful update, `spikemesh admin rollback` usually gives a
    better model. An aggregate takes the rest of its round with it. Only the run's admin can retract.

    \b
    Example:
      spikemesh admin retract my-run 9b1de4a07c
    """
    run = _open_run(folder, yes=yes)
    outcome = run.retract(updates, force=force)
    print_outcome(outcome, folder)


@admin.command(cls=Subcommand)
def rollback(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    update: Annotated[
        str | None,
        typer.Argument(
            metavar="UPDATE",
            help="The first update to remove, as an ID from `spikemesh admin log`. Or a restore point: a path from "
            "`spikemesh status`, or a file that a member has sent you.",
        ),
    ] = None,
    to_tokens: Annotated[
        str | None, typer.Option(metavar="N", help="Instead of UPDATE, return to this point of the validation curve.")
    ] = None,
    force: Annotated[bool, OUTDATED_OPTION] = False,
    yes: Annotated[bool, YES_OPTION] = False,
) -> None:
    """Return the run to its state before an update, or to a restore point.

    This removes the update and all later ones. The command first shows how much work would be lost, and the evaluation
    loss either way. Workers train the removed tokens again on their own. If someone did harm on purpose, ban them
    first. Only the run's admin can roll back, and `spikemesh status` shows how far. A restore point needs no
    deltas, and so reaches further. Aggregates are removed in whole rounds, even if one began before that update.

    \b
    Examples:
      spikemesh admin rollback my-run 9b1de4a07c
      spikemesh admin rollback my-run my-run/restore-points/0007-20260314T090000Z.zip
      spikemesh admin rollback my-run from-alice.zip
    """
    run = _open_run(folder, yes=yes)
    with usage_errors():
        outcome = run.rollback(update, to_tokens=to_tokens, force=force)
    print_outcome(outcome, folder)


@admin.command(cls=Subcommand)
def sync(folder: Annotated[Path, FOLDER_ARGUMENT]) -> None:
    """Exchange updates with peers and buckets once, and exit.

    If your node may seal updates, this also seals them all, which frees the workers' disk budgets. If your run uses
    only a bucket and your node is rarely running, run this command regularly, for example from cron.

    \b
    Example:
      spikemesh admin sync my-run
    """
    from spikemesh.run.admin import commands

    run = RunFolder.open_existing(folder)
    outcome = commands.sync(run, LANGUAGE_MODEL)
    reached = f"{outcome.num_reached} of this node's peers and buckets" if outcome.num_reached else "nobody"
    print(f"reached {reached}; the model has {format_count(outcome.num_updates, 'update')}")
    if outcome.is_behind:
        print("this node has not caught up yet. Run this command again to continue")
    if outcome.is_signed:
        print(describe_delivery(outcome, folder))
    if not outcome.num_reached and (run.read_peers() or run.read_config().bucket):
        raise PeerUnreachable(
            f"none of this node's peers and buckets responded. `spikemesh doctor {quote_path(folder)}` can show why."
        )
