"""`spikemesh service`: print a systemd user unit that starts a node at boot."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

from spikemesh.errors import StoreFull, TransportError
from spikemesh.run.folder import RunFolder
from spikemesh.ui.cli.exit_codes import EXIT_CODES
from spikemesh.ui.cli.options import FOLDER_ARGUMENT

TRANSIENT_ERRORS = (StoreFull, TransportError)
"""Errors after which systemd restarts the node, because they may go away. Other errors need the user's attention."""

UNIT_TEMPLATE = """\
# Save this as ~/.config/systemd/user/spikemesh.service, then:
#   systemctl --user enable --now spikemesh
#   loginctl enable-linger                    # keep it running while you are logged out
#   journalctl --user -fu spikemesh           # follow its log
[Unit]
Description=spikemesh volunteer node
StartLimitIntervalSec=0

[Service]
ExecStart={program} -m spikemesh join {folder}
Restart=on-failure
RestartSec=60
RestartPreventExitStatus={permanent_codes}
TimeoutStopSec=300

[Install]
WantedBy=default.target
"""


def service(folder: Annotated[Path, FOLDER_ARGUMENT]) -> None:
    """Print a systemd unit that starts the node at boot.

    The comment at the top of the output explains how to install and enable the unit.

    \b
    Example:
      spikemesh service my-run > ~/.config/systemd/user/spikemesh.service
    """
    path = RunFolder.open_existing(folder).path.absolute()
    codes = " ".join(map(str, sorted(code for code, kind, _ in EXIT_CODES if kind not in TRANSIENT_ERRORS)))
    program, quoted_path = _quote_for_systemd(sys.executable), _quote_for_systemd(str(path))
    print(UNIT_TEMPLATE.format(program=program, folder=quoted_path, permanent_codes=codes), end="")


def _quote_for_systemd(word: str) -> str:
    """Quote `word` as systemd.service(5) and systemd.syntax(7) require: C escapes, with % and $ doubled."""
    escaped = "".join(
        char if char.isprintable() and char not in '"\\' else "".join(f"\\x{byte:02x}" for byte in os.fsencode(char))
        for char in word
    )
    return f'"{escaped.replace("%", "%%").replace("$", "$$")}"'
