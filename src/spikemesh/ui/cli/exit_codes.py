"""The exit codes of the command line and their descriptions for `--help`."""

from __future__ import annotations

from typing import NamedTuple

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


class ExitCode(NamedTuple):
    code: int
    error_type: type[BaseException]
    description: str


EXIT_CODES = (
    ExitCode(130, KeyboardInterrupt, "interrupted; run the same command to resume"),
    ExitCode(3, TicketError, "the given ticket or folder does not lead to a training run"),
    ExitCode(4, TransportError, "no peer could be reached"),
    ExitCode(5, StoreFull, "the disk is full"),
    ExitCode(6, StoreCorrupt, "stored data is corrupt"),
    ExitCode(7, StoreError, "a folder cannot be used, for example because it is locked or read-only"),
    ExitCode(8, DataError, "the dataset cannot be used"),
    ExitCode(9, Divergence, "`verify` found that a merged checkpoint does not match its inputs"),
    ExitCode(10, InvalidData, "a file or a peer's data is invalid"),
    ExitCode(11, CheckpointError, "checkpoints are incompatible or missing"),
    ExitCode(12, ModerationError, "an admin's command cannot be carried out; nothing was changed"),
    ExitCode(1, SpikemeshError, "other error"),
    ExitCode(2, ValueError, "invalid arguments"),
)
"""An error gets the code of the first row whose type it matches."""

# The leading \b stops Click from rewrapping the lines.
EXIT_CODES_HELP = "\b\nExit codes:\n    0  success" + "".join(
    f"\n  {row.code:>3}  {row.description}" for row in sorted(EXIT_CODES, key=lambda row: row.code)
)


def get_exit_code(error: BaseException) -> int:
    """Return the exit code for an expected error."""
    return next(row.code for row in EXIT_CODES if isinstance(error, row.error_type))
