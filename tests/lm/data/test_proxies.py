"""Downloads behind proxies and VPNs. The proxy and TLS are real, and the DNS is simulated."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from spikemesh.errors import DataError, TicketError, TransportError
from spikemesh.lm.data.files import DatasetFiles, Permissions
from spikemesh.lm.data.listing import DataFile, Hub, Listing
from spikemesh.lm.data.sources import list_dataset
from spikemesh.lm.dataset_setup import choose_founder_options
from spikemesh.run.target import fetch_ticket
from spikemesh.ui.cli.commands.doctor import network
from spikemesh.utils.http import BlockedBySettings, CannotConnect, Client, PrivateAddress
from spikemesh.utils.retry import Retrier
from testbed.installer.host import write_certificate
from testbed.network.dataset_server import COMMIT, REPO, DatasetServer, serve_in_thread
from testbed.network.relay import Relay
from tests.support.proxy import Proxy

pytestmark = pytest.mark.long

TEXT = b"Once upon a time"
LISTING = Listing(origin=Hub(REPO, COMMIT), column="text", train=(DataFile("a.txt", len(TEXT)),))


@pytest.fixture(autouse=True)
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    """A proxy that no variable names yet."""
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    with serve_in_thread(Proxy()) as proxy:
        yield proxy


@pytest.fixture(autouse=True)
def dns(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The addresses of every host under .test, at first none. Connections to them arrive on loopback."""
    addresses: list[str] = []
    look_up = socket.getaddrinfo

    def answer(host: str, port: int | None, *args: Any, **kwargs: Any) -> Any:
        if not host.endswith(".test"):
            return look_up(host, port, *args, **kwargs)
        if not addresses:
            raise socket.gaierror("unknown host")
        return [look_up("127.0.0.1" if port else address, port, *args, **kwargs)[0] for address in addresses]

    monkeypatch.setattr(socket, "getaddrinfo", answer)
    return addresses


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DatasetServer]:
    """A Hub with HTTPS, whose downloads redirect to another host."""
    certificate = write_certificate(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    with DatasetServer({"a.txt": TEXT}) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.url = f"https://hub.example.test:{server.server_port}"
        server.download_url = f"https://cdn.example.test:{server.server_port}"
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        with serve_in_thread(server):
            yield server


def read_as_volunteer(listing: Listing = LISTING) -> bytes:
    files = DatasetFiles(listing, Retrier(1), Permissions())
    files.check_allowed()
    with files.open(listing.train[0], None) as file:
        return file.read_at(0, len(TEXT))


@pytest.mark.parametrize(
    ("variable", "prefix", "login"),
    [("https_proxy", "http://", ""), ("ALL_PROXY", "", ""), ("https_proxy", "http://ada:p%40ss@", "ada:p@ss")],
)
def test_hub_works_where_only_the_proxy_knows_names(
    hub: DatasetServer, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, variable: str, prefix: str, login: str
) -> None:
    proxy.login = login
    monkeypatch.setenv(variable, prefix + proxy.address)
    assert read_as_volunteer(list_dataset(f"hf:{REPO}").listing) == TEXT
    assert proxy.requests[-1] == f"CONNECT cdn.example.test:{hub.server_port}"
    with pytest.raises(TicketError):  # The file has arrived, but is no ticket.
        fetch_ticket(hub.get_url("a.txt"))


@pytest.mark.parametrize(("variable", "scheme"), [("https_proxy", "socks5h"), ("all_proxy", "socks5")])
def test_socks_is_named_and_not_bypassed(
    hub: DatasetServer, dns: list[str], monkeypatch: pytest.MonkeyPatch, variable: str, scheme: str
) -> None:
    dns.append("1.2.3.4")
    monkeypatch.setenv(variable, f"{scheme}://ada:secret@127.0.0.1:1")
    message = f"proxy {scheme}://127.0.0.1:1.*HTTP port"
    with pytest.raises(BlockedBySettings, match=message):
        DatasetFiles(LISTING, Retrier(1), Permissions()).check_allowed()
    with pytest.raises(TransportError, match=message):
        fetch_ticket(hub.get_url("a.txt"))
    with pytest.raises(DataError, match="HTTP port"):
        list_dataset(f"hf:{REPO}")
    (finding,) = network.check_proxy()
    assert f"{scheme}://127.0.0.1:1" in finding.message
    assert not hub.requests

    monkeypatch.setenv("no_proxy", "example.test")
    assert read_as_volunteer() == TEXT


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("is_running", [False, True])
def test_proxy_that_refuses_is_named_without_its_password(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch, scheme: str, is_running: bool
) -> None:
    proxy.login = "ada:other"
    address = proxy.address if is_running else "127.0.0.1:1"
    monkeypatch.setenv("all_proxy", f"http://ada:secret@{address}")
    request = Client(allows_private=True).get(f"{scheme}://data.example.test/a", {})
    with pytest.raises(CannotConnect, match=f"your proxy http://{address}") as caught, request:
        pass
    assert "secret" not in str(caught.value)


def test_plain_http_uses_the_proxy_except_on_loopback(
    server: DatasetServer, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", proxy.address)
    server.files = {"a.txt": TEXT}
    remote_url = server.get_url("a.txt").replace("127.0.0.1", "data.example.test")
    for url in (server.get_url("a.txt"), remote_url):
        with Client(allows_private=True).get(url, {}) as response:
            assert response.read(100) == TEXT
    assert proxy.requests == [f"GET {remote_url}"]


@pytest.mark.parametrize("addresses", [["198.18.0.5"], ["fc00::5", "198.19.255.1"]])
def test_hub_works_with_fake_addresses(hub: DatasetServer, dns: list[str], addresses: list[str]) -> None:
    dns.extend(addresses)
    assert read_as_volunteer() == TEXT


@pytest.mark.parametrize("cause", ["VPN", "proxy"])
def test_run_cannot_name_a_host_whose_address_is_hidden(
    hub: DatasetServer, dns: list[str], proxy: Proxy, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    if cause == "VPN":
        dns.append("198.18.0.5")
    else:
        monkeypatch.setenv("https_proxy", proxy.address)
    url = hub.get_url("a.txt").replace("hub.", "intranet.")
    listing = list_dataset(url).listing
    hub.requests.clear()
    with pytest.raises(BlockedBySettings, match=cause) as caught:
        read_as_volunteer(listing)
    assert "--allow-private-addresses" not in str(caught.value)
    assert choose_founder_options(url, listing) == {}
    assert not hub.requests


@pytest.mark.parametrize("target", ["https://198.18.0.5", "https://10.0.0.0x1", "http://cdn.example.test"])
def test_hub_cannot_redirect_anywhere(
    hub: DatasetServer, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, target: str
) -> None:
    monkeypatch.setenv("all_proxy", proxy.address)
    hub.download_url = target
    with pytest.raises(PrivateAddress):
        read_as_volunteer()


def test_relay_ignores_the_proxy_and_doctor_says_so(proxy: Proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a new version of iroh fails this test, `advise_on_peers` has become wrong."""
    assert not network.check_proxy()
    monkeypatch.setattr(network, "RELAY_TIMEOUT_S", 120.0)
    for variable in ("http_proxy", "https_proxy", "all_proxy"):
        monkeypatch.setenv(variable, f"http://{proxy.address}")

    async def check() -> Any:
        async with Relay().listening("127.0.0.1", 0) as url:
            return await network.check_network("127.0.0.1:0", network.Contacts(run_id=None, relay=url))

    findings = {finding.name: finding for finding in asyncio.run(check())}
    assert findings["relay"].state == "ok"
    assert not proxy.requests
    assert "relays do not use your proxy" in findings["proxy"].hint
