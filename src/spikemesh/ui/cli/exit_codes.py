"""The exit codes of the command line and their descriptions for `--help`."""

from __future__ import annotations

from spikemesh.errors import (
    CheckpointError,
    DataError,
    Divergence,
    InvalidData,
    ModerationError,
    SpikemeshError,
    StoreCorrupt,
    StoreError,
    StoreFull,
    TicketError,
    TransportError,
)

EXIT_CODES: tuple[tuple[int, type[BaseException], str], ...] = (
    (130, KeyboardInterrupt, "interrupted; run the same command to resume"),
    (3, TicketError, "the given ticket or folder does not lead to a training run"),
    (4, TransportError, "no peer could be reached"),
    (5, StoreFull, "the disk is full"),
    (6, StoreCorrupt, "stored data is corrupt"),
    (7, StoreError, "a folder cannot be used, for example because it is locked or read-only"),
    (8, DataError, "the dataset cannot be used"),
    (9, Divergence, "`verify` found that a merged checkpoint does not match its inputs"),
    (10, InvalidData, "a file or a peer's data is invalid"),
    (11, CheckpointError, "checkpoints are incompatible or missing"),
    (12, ModerationError, "an admin's command cannot be carried out; nothing was changed"),
    (1, SpikemeshError, "other error"),
    (2, ValueError, "invalid arguments"),
)
"""Rows of (exit code, exception type, description). An error gets the code of the first row whose type it matches."""

# The leading \b stops Click from rewrapping the lines.
EXIT_CODES_HELP = "\b\nExit codes:\n    0  success" + "".join(
    f"\n  {code:>3}  {text}" for code, _, text in sorted(EXIT_CODES, key=lambda row: row[0])
)


def get_exit_code(error: BaseException) -> int:
    """Return the exit code for an expected error."""
    return next(code for code, kind, _ in EXIT_CODES if isinstance(error, kind))
