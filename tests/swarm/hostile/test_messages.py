"""Every message type has a row in docs/design/limits.md, so that none is added without size limits."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

from spikemesh.swarm.codec import Message
from spikemesh.swarm.crdt import SyncMessage

LIMITS = Path(__file__).parents[3] / "docs" / "design" / "limits.md"


def test_every_message_type_has_documented_limits() -> None:
    kinds = {"sync" if kind is SyncMessage else kind.__struct_config__.tag for kind in get_args(Message)}
    table = LIMITS.read_text().partition("| message | at most |")[2]
    rows = {
        name
        for line in table.splitlines()
        for name in re.findall(r"`(\w+)`", line.split("|")[1] if "|" in line else "")
    }
    assert rows == kinds
