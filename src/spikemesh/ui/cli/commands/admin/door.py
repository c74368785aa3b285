"""The subcommands of `spikemesh admin` that decide who may be a guest: `approve`, `link`, `open` and `close`."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.errors import ModerationError
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.run.admin.applicants import Applications
from spikemesh.run.folder import RunFolder
from spikemesh.run.handle import Run
from spikemesh.swarm.codec.codes import find_codes
from spikemesh.ui.cli.arguments import usage_errors
from spikemesh.ui.cli.options import FOLDER_ARGUMENT, YES_OPTION
from spikemesh.ui.cli.render.moderation import (
    MAX_LISTED_GUESTS,
    ask_to_continue,
    confirm_preview,
    format_time_since,
    print_outcome,
)
from spikemesh.ui.cli.render.text import print_table
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.terminal import is_terminal
from spikemesh.utils.units import format_count, quote_path


def _open_run(folder: Path, *, yes: bool = True) -> Run:
    return Run(RunFolder.open_existing(folder), LANGUAGE_MODEL, confirm=partial(confirm_preview, yes=yes))


def approve(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    codes: Annotated[
        list[str] | None, typer.Argument(metavar="[CODE]...", help="Codes, or any text that contains some.")
    ] = None,
    file: Annotated[Path | None, typer.Option(help="A text or a saved web page with codes.")] = None,
    waiting: Annotated[bool, typer.Option("--waiting", help="Approve everybody who waits at your node.")] = False,
    withdraw: Annotated[bool, typer.Option("--withdraw", help="Withdraw these approvals, for good.")] = False,
    force: Annotated[bool, typer.Option("--force", help="With --yes, continue despite signs of a flood.")] = False,
    yes: Annotated[bool, YES_OPTION] = False,
) -> None:
    """Let volunteers' PCs train in a public run.

    A PC that joins shows a code, which its owner posts or sends you. Without arguments, this command reads a whole
    thread that you paste, and finds the codes in it. It skips those that you have approved before. The PCs then start
    by themselves. Only the run's admin can approve.

    Anybody can make any number of PCs wait, so prefer a thread, in which each code comes from somebody's account.

    \b
    Examples:
      spikemesh admin approve my-run
      spikemesh admin approve my-run --file thread.html
      spikemesh admin approve my-run --waiting
    """
    if waiting and (codes or file or withdraw):
        raise typer.BadParameter("it cannot be combined with codes, --file or --withdraw", param_hint="--waiting")
    run = _open_run(folder, yes=yes)
    text = None if waiting else _read_text(codes or [], file)
    if text is not None and withdraw:
        with usage_errors():
            outcome = run.withdraw(text)
        print_outcome(outcome, folder)
        return
    if waiting and not RunFolder(folder).is_running:
        hint = f"Start it with `spikemesh join {quote_path(folder)}`, and give them a minute."
        raise ModerationError("only a running node knows who is waiting.", hint=hint)

    preview = run.applications(text)
    _print_preview(preview)
    if not preview.applicants:
        if text is not None:
            _require_code(text)
        return
    if yes and preview.flood_signs and not force:
        hint = "Approve only the codes of people whom you know, or confirm on a terminal, or pass --force."
        raise ModerationError("nothing was changed, because this looks like a flood.", hint=hint)
    is_typed = bool(codes) and file is None and not preview.flood_signs
    if yes or is_typed or ask_to_continue():
        print_outcome(run.approve(preview.codes), folder)
    else:
        print("nothing was changed")


def _require_code(text: str) -> None:
    found = find_codes(text)
    if found.codes:
        return
    if found.mistyped:
        hint = "Ask its owner to copy it again. `spikemesh status` shows it on their PC."
        raise ModerationError(f"the code {found.mistyped[0]} is mistyped.", hint=hint)
    raise ModerationError("found no code.", hint="A code has four groups of four letters and digits.")


def _read_text(codes: list[str], file: Path | None) -> str:
    data = b""
    if file is not None:
        with os_errors("reading", file):
            data = file.read_bytes()
    elif not codes:
        if is_terminal(0):
            typer.echo("Paste the text. Then press Enter and Ctrl-D, or on Windows Ctrl-Z and Enter.", err=True)
        data = sys.stdin.buffer.read()
    is_utf16 = data.startswith((b"\xff\xfe", b"\xfe\xff"))  # PowerShell writes that.
    return ", ".join([*codes, data.decode("utf-16" if is_utf16 else "utf-8", errors="replace")])


def _print_preview(preview: Applications) -> None:
    applicants = preview.applicants
    for phrase in preview.skipped:
        print(f"skipping {phrase}")
    if not applicants:
        print("there is nobody to approve")
        return
    print(f"this approves {format_count(len(applicants), 'PC')}:")
    rows = [
        (
            applicant.code,
            applicant.name,
            "not seen" if applicant.since_s is None else format_time_since(applicant.since_s),
        )
        for applicant in applicants[:MAX_LISTED_GUESTS]
    ]
    print_table(("code", "calls itself", "applied"), rows)
    if len(applicants) > MAX_LISTED_GUESTS:
        print(f"and {len(applicants) - MAX_LISTED_GUESTS:,} more")
    if num_unseen := sum(applicant.since_s is None for applicant in applicants):
        unseen = format_count(num_unseen, "code")
        print(f"no waiting PC has shown {unseen} to your node. An approval also works for a PC that comes later")
    for sign in preview.flood_signs:
        print(f"warning: this may be a flood from one person: {sign}")


def link(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    name: Annotated[str, typer.Argument(metavar="NAME", help="A name for the link, such as that of its recipient.")],
    pcs: Annotated[int, typer.Option(metavar="N", min=1, help="How many PCs it admits.")] = 1,
    page: Annotated[
        str | None, typer.Option(metavar="URL", help="The run's page. Without it, the link is a ticket for `join`.")
    ] = None,
) -> None:
    """Create a personal link to a public run, which needs no approval.

    The first PCs that join with it become guests, so send it privately. Your node counts them, and must be running when
    one joins for the first time. `spikemesh admin ban FOLDER --invite NAME` withdraws the link, with its PCs.

    \b
    Example:
      spikemesh admin link my-run alice --pcs 3 --page https://example.org/my-run/
    """
    with usage_errors():
        print(_open_run(folder).create_link(name, pcs=pcs, page=page))


def open(
    folder: Annotated[Path, FOLDER_ARGUMENT],
    duration: Annotated[
        str | None, typer.Option("--for", metavar="DURATION", help="Only for this long, such as 2h.")
    ] = None,
    guests: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Only to this many new guests. Default with --for: 1,000.")
    ] = None,
) -> None:
    """Admit everybody to a public run, without approval.

    One stranger can spoil an open run. `spikemesh admin members` shows who has come in this way, and
    `spikemesh admin ban-guests --open-door` bans them all. With a limit, they come in only while your node is running.

    \b
    Examples:
      spikemesh admin open my-run
      spikemesh admin open my-run --for 2h --guests 50
    """
    with usage_errors():
        outcome = _open_run(folder).set_closed(False, duration=duration, guests=guests)
    print_outcome(outcome, folder)


def close(folder: Annotated[Path, FOLDER_ARGUMENT]) -> None:
    """End `spikemesh admin open`, so that new guests need your approval again.

    Guests that have credit stay, and can come back. Only the run's admin can close a run.

    \b
    Example:
      spikemesh admin close my-run
    """
    print_outcome(_open_run(folder).set_closed(True), folder)
