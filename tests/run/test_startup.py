"""What a node tells its user when it starts."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from spikemesh.notices import Code
from spikemesh.run import startup
from spikemesh.run.config.node_config import NodeConfig


@pytest.mark.parametrize(
    ("name", "is_public", "listed"),
    [
        ("José María <b>Ñu</b>", True, ["José_María_b_Ñu_b"]),
        ("🙂 <3", True, ["3"]),
        ("José María Ñu", True, []),
        ("", True, []),
        ("🙂 <3", False, []),
    ],
)
def test_owner_learns_how_the_page_alters_a_name(name: str, is_public: bool, listed: list[str]) -> None:
    session = Mock(config=NodeConfig(name=name), is_alone=True)
    session.live_config.read.return_value = session.config
    session.node.ledger.genesis.is_public = is_public
    startup._announce(session)
    events = [call.args[0] for call in session.node.events.emit.call_args_list]
    altered = [event for event in events if event.code is Code.NAME_ALTERED]
    assert [event.fields["listed"] for event in altered] == listed
    assert all(event.level == "warning" and event.fields["listed"] in event.text for event in altered)
