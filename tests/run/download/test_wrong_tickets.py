"""No ticket changes a node's options, uses its owner's credentials, reaches into their network, or removes the node.

The nodes have real folders. Time is virtual, and only the page's bytes, DNS and the transport are replaced.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from spikemesh.errors import TicketError
from spikemesh.notices import Code
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.download.waiting import PAGE_PERIOD_S
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import get_current_ticket, get_public_ticket
from spikemesh.run.target import choose_relay
from spikemesh.swarm.codec import GenesisReply, PeerInfo, Ticket, decode_ticket, encode_message
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.swarm.transport import p2p
from spikemesh.swarm.transport.relays import resolve_relays
from testbed.tickets import PRIVATE_BUCKET, encode_unchecked, make_wrong_tickets
from tests.run.download.test_waiting import SOON_S, URL, Joined, founder, run_coroutine
from tests.volunteers.virtual import get_address

__all__ = ["founder", "run_coroutine"]

RELAY = "https://relay.example.test/"
INTRANET = "https://intranet.example.test/"
EXAMPLE = Ticket(bytes(32), (PeerInfo(id=bytes(32)),), is_public=True)
WRONG_NAMES = list(make_wrong_tickets(EXAMPLE))


@dataclass
class Page:
    """A run's page, which has `text` as its ticket."""

    right: Ticket
    text: str = ""

    def post(self, **changes: Any) -> None:
        self.text = encode_unchecked(replace(self.right, **changes))


@pytest.fixture(autouse=True)
def dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The address of each known host. An address that is spelled in digits stands for itself."""
    addresses = {"relay.example.test": "1.2.3.4", "intranet.example.test": "10.0.0.1"}
    look_up = socket.getaddrinfo

    def answer(host: str, port: int | None, **options: Any) -> Any:
        return look_up(addresses.get(host, host), port, flags=socket.AI_NUMERICHOST, **options)

    monkeypatch.setattr(socket, "getaddrinfo", answer)
    return addresses


@pytest.fixture
def page(founder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> Iterator[Page]:
    peer = to_peer_info(get_address(Identity.load_or_create(founder.path)))
    page = Page(replace(decode_ticket(get_public_ticket(founder)), peers=(peer,), relays=RELAY))
    page.post()
    response = mock.Mock(read=lambda max_bytes: page.text.encode()[:max_bytes])
    monkeypatch.setattr("spikemesh.run.target._PageClient.get", lambda *_: nullcontext(response))
    monkeypatch.setattr("spikemesh.run.session.STATUS_PERIOD_S", 60.0)
    with mock.patch("spikemesh.run.startup.open_bucket", side_effect=AssertionError("a bucket was opened")):
        yield page


def record_relays() -> list[tuple[str, ...]]:
    """Return a list that gets the relays of each transport that is opened from now on."""
    relays = []
    make_transport = p2p.P2PTransport

    def make_and_record(**options: Any) -> Any:
        relays.append(options["relay_urls"])
        return make_transport(**options)

    p2p.P2PTransport = make_and_record  # The end of the virtual time undoes this.
    return relays


@pytest.mark.parametrize("has_joined", [False, True])
async def test_node_outlasts_all_wrong_tickets_in_a_random_history(
    founder: RunFolder, page: Page, has_joined: bool
) -> None:
    rng = random.Random(has_joined)
    relays = record_relays()
    guest = Joined(URL)
    if has_joined:
        aggregator = Joined(founder.path)
        await guest.wait_for(Code.PEER_CONNECTED)
        await aggregator.stop()
    await asyncio.sleep(1)

    wrong = make_wrong_tickets(page.right)
    for name in rng.sample(WRONG_NAMES, len(wrong)):
        page.text = wrong[name]
        await asyncio.sleep(SOON_S)
        assert not guest.task.done(), (name, guest.task.result())
        assert guest.folder.read_config() == NodeConfig(train=False), name
        assert guest.folder.read_invite() is None
        if rng.random() < 0.3:
            await guest.stop()
            guest = Joined(rng.choice([URL, guest.folder.path]))
    assert set(relays) == {(), (RELAY,)}

    page.text = wrong["no relay"]
    await asyncio.sleep(SOON_S)
    assert relays[-1] == ()
    page.post()
    await asyncio.sleep(SOON_S)
    assert relays[-1] == (RELAY,)
    Joined(founder.path)
    await guest.wait_for(Code.PEER_CONNECTED, count=guest.count(Code.PEER_CONNECTED) + 1)


@pytest.mark.parametrize("name", WRONG_NAMES)
async def test_first_ticket_is_refused_or_changes_no_option(page: Page, name: str) -> None:
    relays = record_relays()
    page.text = make_wrong_tickets(page.right)[name]
    try:
        guest = Joined(URL)
    except TicketError as error:
        assert str(error).isprintable()
        return
    await guest.wait_for(Code.WAITING_FOR_RUN)
    assert guest.folder.read_config() == NodeConfig(train=False)
    assert set(relays) <= {(), (RELAY,)} and PRIVATE_BUCKET not in str(guest.events)


@pytest.mark.parametrize("name", ["another run", "an invite", "no route", "a relay with a query", "a private relay"])
async def test_unusable_ticket_changes_no_file_and_warns_once(page: Page, name: str) -> None:
    def read_files() -> dict[str, bytes]:
        paths = guest.folder.path.iterdir()
        return {path.name: path.read_bytes() for path in paths if path.is_file() and path.name != "events.jsonl"}

    guest = Joined(URL)
    await guest.wait_for(Code.WAITING_FOR_RUN)
    before = read_files()
    page.text = make_wrong_tickets(page.right)[name]
    await asyncio.sleep(3 * SOON_S)
    assert read_files() == before and guest.count(Code.PAGE_TICKET_UNUSABLE) == 1


async def test_page_that_always_changes_reopens_the_node_only_once_a_period(page: Page) -> None:
    relays = record_relays()
    Joined(URL)
    for second in range(round(3 * PAGE_PERIOD_S)):
        page.post(relays=f"https://relay.example.test:{1000 + second}")
        await asyncio.sleep(1)
    assert 2 <= len(relays) <= 4


async def test_peer_that_sends_a_wrong_genesis_does_not_end_the_wait(founder: RunFolder, page: Page) -> None:
    with mock.patch("spikemesh.swarm.sync.service.Service.__call__") as answer:
        answer.side_effect = mock.AsyncMock(return_value=encode_message(GenesisReply(data=b"wrong")))
        await Joined(founder.path).wait_for(Code.NODE_STARTED)
        guest = Joined(URL)
        await guest.wait_for(Code.WAITING_FOR_RUN)
        assert answer.called
    await guest.wait_for(Code.PEER_CONNECTED)


@pytest.mark.parametrize("is_public", [False, True])
async def test_pasted_ticket_only_suggests_its_bucket(founder: RunFolder, page: Page, is_public: bool) -> None:
    page.post(buckets=(PRIVATE_BUCKET,), is_public=is_public, peers=EXAMPLE.peers, relays="none")
    with pytest.raises(TicketError, match=f"your credentials.*--bucket {PRIVATE_BUCKET}"):
        Joined(page.text)

    await Joined(founder.path).wait_for(Code.NODE_STARTED)
    page.post(buckets=(PRIVATE_BUCKET,), is_public=is_public)
    node = Joined(page.text)
    await node.wait_for(Code.PEER_CONNECTED)
    assert node.count(Code.TICKET_BUCKETS_UNUSED) == 1 and node.folder.read_config() == NodeConfig(train=False)


@pytest.mark.parametrize("is_public", [False, True])
async def test_relays_outlast_a_restart_and_are_checked_again(
    founder: RunFolder, page: Page, dns: dict[str, str], is_public: bool
) -> None:
    await Joined(founder.path).wait_for(Code.NODE_STARTED)
    relays = record_relays()
    page.post(is_public=is_public)
    node = Joined(page.text)
    for address in ("1.2.3.4", "10.0.0.1", "1.2.3.4"):
        await node.wait_for(Code.PEER_CONNECTED)
        assert decode_ticket(get_current_ticket(node.folder)).relays == RELAY
        await node.stop()
        dns["relay.example.test"] = address
        node = Joined(node.folder.path)
    await node.wait_for(Code.PEER_CONNECTED)
    assert relays == [(RELAY,), (RELAY,), (), (RELAY,)]


@pytest.mark.parametrize("offered", ["", "public", "none", RELAY, INTRANET])
@pytest.mark.parametrize("own", ["public", "none", "http://10.0.0.2"])
def test_owner_has_the_last_word(own: str, offered: str) -> None:
    assert choose_relay(NodeConfig(relay=own), offered) == own
    assert choose_relay(NodeConfig(allow_private_addresses=True), offered) == offered


@pytest.mark.parametrize(
    "relays",
    [
        *(INTRANET, f"{RELAY},{INTRANET}", "http://relay.example.test", "https://[::ffff:10.0.0.1]"),
        *("https://0x7f.1", "https://%31%30.0.0.1", "https://10.0.0.1\\.example.test", "https://169.254.169.254"),
    ],
)
def test_private_relay_needs_the_owners_choice(relays: str) -> None:
    with pytest.raises(TicketError, match=r"not allowed.*--relay"):
        choose_relay(NodeConfig(), relays)


@given(st.text("ax.1-:/?#@%\\[],^", max_size=8))
@example("xn--a")
def test_accepted_relays_suit_the_options_and_the_transport(rest: str) -> None:
    try:
        ticket = decode_ticket(encode_unchecked(replace(EXAMPLE, relays=f"https://{rest}")))
        relay = choose_relay(NodeConfig(allow_private_addresses=True), ticket.relays)
    except TicketError:
        return
    config = NodeConfig().with_options({"relay": relay})
    assert resolve_relays(config.relay, config.bind).urls
