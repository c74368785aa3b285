"""Tests of which URLs `spikemesh join --relay` accepts and of how the relay is saved."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from spikemesh.swarm.codec import decode_ticket
from spikemesh.ui.demo.processes import LocalSwarm
from tests.volunteers.join import create_fake_run
from tests.volunteers.processes import ControlledVolunteer

DEAD_RELAY, OTHER_RELAY = "http://127.0.0.1:9/", "https://relay.invalid/"
"""Unreachable relays. A node keeps retrying them and works without them."""


@pytest.mark.parametrize(
    "text",
    [
        "relay.example.org",
        "relay.example.org:443",
        "ftp://relay.example.org",
        "http://",
        "http://:80",
        "http://relay.example.org:0",
        "http://relay.example.org:99999",
        "http://somebody:secret@relay.example.org",
        "https://relay.example.org/path",
        "https://relay.example.org/?token=secret",
        "https://relay.example.org#x",
        "http://a b",
        "http://[::1",
        "http://" + "x" * 300,
    ],
)
def test_invalid_relay_url_is_rejected(run: Callable[..., tuple[int, str, str]], text: str, tmp_path: Path) -> None:
    code, _, err = run("join", tmp_path, "--relay", text)
    assert code == 2 and "--relay" in err and "http(s)://host:port" in err
    assert not [*tmp_path.iterdir()]


def get_relay(ticket: str) -> str | None:
    return decode_ticket(ticket).peers[0].relay_url


def test_most_recent_relay_is_saved(tmp_path: Path) -> None:
    """The option overrides the ticket's relay. With neither, the saved relay is used."""
    bind = ["--bind", "127.0.0.1:0"]
    first = ControlledVolunteer(tmp_path / "first", [*bind, "--relay", DEAD_RELAY])
    create_fake_run(first.folder.path)
    follower, other = (
        ControlledVolunteer(tmp_path / "follower", bind),
        ControlledVolunteer(tmp_path / "other", [*bind, "--relay", OTHER_RELAY]),
    )
    with LocalSwarm([first, follower, other]):
        first.start(str(first.folder.path))
        ticket = first.wait_for_ticket()
        for member in (follower, other):
            member.start(ticket)
        assert [get_relay(member.wait_for_ticket()) for member in (first, follower, other)] == [
            DEAD_RELAY,
            DEAD_RELAY,
            OTHER_RELAY,
        ]
        follower.kill()
        follower.start(str(follower.folder.path))
        assert get_relay(follower.wait_for_ticket()) == DEAD_RELAY
    assert other.folder.read_config().relay == OTHER_RELAY
