"""`spikemesh service`: a node that starts with the machine, as a systemd unit of its user."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from spikemesh.cli.exit_codes import EXIT_CODES
from spikemesh.errors import StoreFull, TransportError
from spikemesh.run.folder import RunFolder

PASSING = (StoreFull, TransportError)
"""What may be over when it is tried again. Everything else wants somebody to do something."""

UNIT = """\
# Save this as ~/.config/systemd/user/spikemesh.service, then:
#   systemctl --user enable --now spikemesh
#   loginctl enable-linger                    # it also runs while you are not logged in
#   journalctl --user -fu spikemesh           # what it says
[Unit]
Description=spikemesh, a volunteer's node
StartLimitIntervalSec=0

[Service]
ExecStart={program} -m spikemesh join {folder}
Restart=on-failure
RestartSec=60
RestartPreventExitStatus={lasting}
TimeoutStopSec=300

[Install]
WantedBy=default.target
"""


def service(folder: Annotated[Path, typer.Argument(help="The node's folder.")]) -> None:
    """Print a systemd unit that runs the node. Its first lines say how to start it."""
    place = RunFolder.existing(folder).path.absolute()
    lasting = sorted(code for code, kind, _ in EXIT_CODES if kind not in PASSING)
    print(
        UNIT.format(program=_quoted(sys.executable), folder=_quoted(str(place)), lasting=" ".join(map(str, lasting))),
        end="",
    )


def _quoted(word: str) -> str:
    """As systemd.service(5) and systemd.syntax(7) want it: a quoted word with C escapes, % and $ doubled."""
    plain = "".join(
        char if char.isprintable() and char not in '"\\' else "".join(f"\\x{byte:02x}" for byte in os.fsencode(char))
        for char in word
    )
    return f'"{plain.replace("%", "%%").replace("$", "$$")}"'
