"""The output of the commands that moderate a run: previews, results and tables."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from spikemesh.errors import ModerationError
from spikemesh.run.config.parsing import quote_path
from spikemesh.ui.cli.render.text import escape_name, format_count, format_names, print_json
from spikemesh.utils.units import nats_to_bits

if TYPE_CHECKING:
    from spikemesh.run.admin.commands import Confirm
    from spikemesh.run.admin.execution import Outcome

ID_DIGITS = 10
"""Number of hex digits with which keys and updates are shown."""


def print_table(headings: Sequence[str], rows: Iterable[Sequence[object]], *, right: Sequence[str] = ()) -> None:
    """Print aligned columns. Cells may be untrusted text. The columns named in `right` are aligned to the right."""
    cells = [[escape_name(str(cell)) for cell in row] for row in (headings, *rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        aligned = []
        for cell, width, heading in zip(row, widths, headings, strict=True):
            aligned.append(cell.rjust(width) if heading in right else cell.ljust(width))
        print("  ".join(aligned).rstrip())


def make_confirm(*, dry_run: bool, yes: bool, as_json: bool) -> Confirm:
    """Return a callback that shows a preview, and asks for confirmation if the command would remove updates."""

    def confirm(preview: Outcome) -> bool:
        if not (dry_run or preview.removed_updates or preview.restore_point):
            return True
        will_ask = not (dry_run or yes)
        if will_ask or not as_json:
            print("\n".join(_describe_preview(preview)), file=sys.stderr if as_json else sys.stdout, flush=True)
        if dry_run:
            return False
        if yes:
            return True
        if not sys.stdin.isatty():
            raise ModerationError("nothing was changed, because there is no terminal to confirm on. Pass --yes.")
        try:
            return typer.confirm("Continue?", err=True)
        except typer.Abort:
            raise KeyboardInterrupt from None

    return confirm


def print_outcome(outcome: Outcome, folder: Path, *, as_json: bool) -> None:
    """Print the result of a ban, a retraction or a rollback."""
    if as_json:
        print_json(outcome)
    elif not outcome.is_signed:
        print("nothing was changed")
    else:
        for line in _describe_result(outcome, folder):
            print(escape_name(line))
        print(escape_name(describe_delivery(outcome, folder)))


def describe_delivery(outcome: Outcome, folder: Path) -> str:
    """Describe whether the decision has left this machine."""
    if outcome.is_delivered:
        return "signed; another member or a bucket has it"
    command = f"`spikemesh join {quote_path(escape_name(folder))}`"
    return f"signed; no other member has it yet. It spreads while {command} is running"


def _describe_preview(preview: Outcome) -> Iterator[str]:
    if preview.excluded_keys:
        yield f"this excludes {_format_keys(preview.excluded_keys)}"
    if preview.closed_invites:
        yield f"this closes the invite {format_names(preview.closed_invites)}"
    if preview.admitted_keys:
        yield f"the invite's other users stay members: {_format_keys(preview.admitted_keys)}"
    removed = format_count(len(preview.removed_updates), "update")
    yield f"this removes {removed} ({preview.num_removed_tokens:,} tokens of training) and keeps {preview.num_updates}"
    if preview.num_restored_updates:
        restored = format_count(preview.num_restored_updates, "removed update")
        yield f"the restore point has {restored}, which will count again"
    if preview.loss_before_nats is not None and preview.loss_after_nats is not None:
        before = nats_to_bits(preview.loss_before_nats)
        after = nats_to_bits(preview.loss_after_nats)
        yield f"held-out loss: {before:.4g} bpb now, {after:.4g} bpb afterward"


def _describe_result(outcome: Outcome, folder: Path) -> Iterator[str]:
    if outcome.excluded_keys:
        yield f"excluded {_format_keys(outcome.excluded_keys)}"
    if outcome.closed_invites:
        yield f"closed the invite {format_names(outcome.closed_invites)}, so its ticket admits nobody else"
    if outcome.admitted_keys:
        yield f"the invite's other users stay members: {_format_keys(outcome.admitted_keys)}"
        command = f"spikemesh admin ban {quote_path(folder)} --invite {quote_path(outcome.closed_invites[0])}"
        yield f"if those keys belong to the same person, also run: {command}"
    if outcome.restore_point is not None:
        yield f"returned to the restore point {outcome.restore_point}"
    if outcome.removed_updates:
        yield f"removed {format_count(len(outcome.removed_updates), 'update')}; the model now has {outcome.num_updates}"


def _format_keys(keys: Sequence[str]) -> str:
    return format_names([key[:ID_DIGITS] for key in keys])
