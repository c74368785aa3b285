"""Resolve what a user has asked to join: a node's folder, a ticket, or the URL of a public run's page.

A page has the run's current ticket beside it. Its host is trusted only once to say which run that is. A ticket comes
from somebody else, so it changes none of the node's options. See docs/design/untrusted-inputs.md.
"""

from __future__ import annotations

import contextlib
import re
import socket
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from spikemesh.errors import DataError, TicketError, TransportError, join_sentences
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.config.parsing import check_ticket_prefix, find_folder
from spikemesh.run.default_folder import get_default_folder, get_nodes_folder
from spikemesh.run.download.bootstrap import advise_on_buckets
from spikemesh.run.folder import RunFolder
from spikemesh.run.vouchers import split_link
from spikemesh.swarm.codec import Ticket, decode_ticket
from spikemesh.swarm.codec.ticket import MAX_TICKET_CHARS
from spikemesh.swarm.sync.peers import to_peer_address
from spikemesh.utils.addresses import NotPublic, check_public, is_plain_url
from spikemesh.utils.http import Client
from spikemesh.utils.retry import Retrier
from spikemesh.utils.system.proxy import is_loopback
from spikemesh.utils.units import quote_path

TICKET_NAME = "ticket.txt"
MAX_ATTEMPTS = 4
MAX_RETRYING_S = 20.0


class Target(NamedTuple):
    """A node's folder, which may not exist yet, its ticket if it has one, and the URL that the ticket came from."""

    folder: RunFolder
    ticket: Ticket | None = None
    ticket_url: str = ""
    link_secret: str = ""


def resolve_target(run: str | Path, folder: Path | None) -> Target:
    """Resolve `run`, and the `folder` that the user may have chosen for a ticket or a URL. This writes nothing.

    Raises:
        TicketError: If `run` is none of the three, or if `folder` belongs to another run.
        TransportError: If a new node cannot read the page.
    """
    link_secret = ""
    if isinstance(run, str):
        run, link_secret = split_link(run)
    ticket_url = get_ticket_url(str(run)) if is_url(run) else ""
    path = _find_pinned_folder(ticket_url, folder) if ticket_url else find_folder(run)
    if path is None:
        ticket = fetch_ticket(ticket_url) if ticket_url else decode_ticket(str(check_ticket_prefix(run)))
        run_folder = RunFolder(folder or get_default_folder(ticket.run_id))
        run_folder.require_joinable(ticket.run_id)
        return Target(run_folder, ticket, ticket_url, link_secret)

    if folder is not None and folder.resolve() != path.resolve():
        problem = f"a separate folder applies only to a ticket, but {path} is a node's folder."
        raise TicketError(problem, hint="Omit --folder.")
    origin = RunFolder(path).read_origin()
    if origin is None:
        return Target(RunFolder.open_existing(path))
    return Target(RunFolder(path), decode_ticket(origin.ticket), origin.ticket_url, link_secret)


def is_url(run: str | Path) -> bool:
    return re.match(r"[A-Za-z]{2,}://", str(run)) is not None


def get_ticket_url(page_url: str) -> str:
    """Return the URL of the ticket beside a page. All spellings of one page's URL give the same result.

    Raises:
        TicketError: If the URL is malformed or is not protected by HTTPS.
    """
    if not _is_protected(page_url):
        raise TicketError(
            "a run's page needs a valid https:// URL without a password. Over plain HTTP, anyone on the way could "
            "replace the run.",
            hint="Copy the URL from your browser, or pass the run's ticket.",
        )
    parts = urlsplit(page_url)
    parent, _, name = parts.path.rpartition("/")
    names_file = name == TICKET_NAME or name.endswith((".html", ".htm"))
    folder = parent if names_file else parts.path.rstrip("/")
    return f"{parts.scheme}://{parts.netloc.lower()}{folder}/{TICKET_NAME}"


def _find_pinned_folder(ticket_url: str, folder: Path | None) -> Path | None:
    """Return `folder`, or else a default folder, if its node has joined through this URL."""
    candidates = sorted(get_nodes_folder().glob("*")) if folder is None else [folder]
    for path in candidates:
        origin = RunFolder(path).read_origin()
        if origin is not None and origin.ticket_url == ticket_url:
            return path
    return None


def _is_protected(url: str) -> bool:
    """Return whether `url` is well-formed, and either uses HTTPS or stays on this machine."""
    parts = urlsplit(url) if is_plain_url(url) else None
    return parts is not None and (parts.scheme == "https" or is_loopback(parts.hostname))


class _PageClient(Client):
    def check_address(self, url: str, first_url: str) -> None:
        is_encrypted = first_url.startswith("https:")
        if not _is_protected(url) or (is_encrypted and not url.startswith("https:")):
            raise DataError("it redirects to a URL without HTTPS")
        # Only the user can choose a private host. Plain HTTP shows that the page is on this machine.
        if is_encrypted and urlsplit(url).netloc != urlsplit(first_url).netloc:
            try:
                check_public(url)
            except (NotPublic, socket.gaierror) as error:
                raise DataError(f"it redirects to {url:.80}, which is used only if you pass it: {error}") from error


def fetch_ticket(ticket_url: str) -> Ticket:
    """Download the ticket of a public run.

    Raises:
        TransportError: If the download keeps failing.
        TicketError: If the file is not such a ticket.
    """

    def download() -> bytes:
        with _PageClient().get(ticket_url, {"Cache-Control": "no-cache"}) as response:
            return response.read(MAX_TICKET_CHARS + 1)

    try:
        data = Retrier(MAX_ATTEMPTS, max_duration_s=MAX_RETRYING_S).call(download)
    except DataError as error:
        hint = join_sentences("Check the URL and your connection.", error.hint)
        raise TransportError(f"cannot read {ticket_url}: {error.problem[:300]!r}.", hint=hint) from error

    text = data.decode(errors="replace").strip()
    try:
        ticket = decode_ticket(text)
    except TicketError as error:
        hint = (
            "Check that this is the URL of the run's page, and use the commands on that page. If they fail too, ask "
            "the organizer to upload the site again."
        )
        raise TicketError(f"cannot use {ticket_url}: {error.problem}", hint=hint) from error
    if ticket.invite is not None or not ticket.is_public:
        raise TicketError(f"{ticket_url} holds a private ticket, which must not be posted.", hint="Tell the organizer.")
    return replace(ticket, buckets=())  # A page's host must not even suggest where to use the user's credentials.


def choose_relay(config: NodeConfig, ticket_relays: str) -> str:
    """Return the value that the node uses for the option `relay`: its owner's, or else its ticket's.

    This may wait for DNS.

    Raises:
        TicketError: If the ticket's relays are malformed, or if the node needs them but may not contact them.
    """
    from spikemesh.swarm.transport.relays import resolve_relays

    try:
        # These URLs are spelled as the transport understands them, which may differ from how Python would.
        relays = resolve_relays(ticket_relays, config.bind)
    except ValueError as error:
        problem = f"the ticket's relays, {ticket_relays}, are not valid URLs."
        raise TicketError(problem, hint="Ask for another ticket.") from error
    if config.relay or config.allow_private_addresses or relays.is_public:
        return config.relay or ticket_relays

    for url in relays.urls:
        try:
            # A relay without an address is only unreachable for now, and the others may work.
            with contextlib.suppress(socket.gaierror, UnicodeError):
                check_public(url)
        except NotPublic as error:
            hint = f"If you trust the ticket, choose its relays yourself (--relay {quote_path(ticket_relays)})."
            raise TicketError(f"the ticket's relay is not allowed: {error}.", hint=hint) from error
    return ticket_relays


def check_has_route(ticket: Ticket, config: NodeConfig) -> None:
    """Raise `TicketError` if a node with these options could never reach the run with this ticket alone."""
    from spikemesh.swarm.transport.relays import resolve_relays

    if config.bucket or any(to_peer_address(peer).has_route for peer in ticket.peers):
        return
    if not ticket.is_public:
        hint = advise_on_buckets(ticket.buckets) or "Ask where the bucket is, and pass its path or URL (--bucket)."
        raise TicketError("this ticket contains no address, because its run is in a bucket.", hint=hint)
    if not resolve_relays(config.relay or ticket.relays, config.bind).urls:
        hint = "Allow relays (--relay), or ask for the output of `spikemesh ticket` on a running node."
        raise TicketError(
            "this ticket contains no address, and this node uses no relay at which it could find the run.",
            hint=join_sentences(hint, advise_on_buckets(ticket.buckets)),
        )


def check_own_address(bind: str) -> None:
    """Raise `TransportError` if the IP address in `bind` is not this machine's. The transport checks the port later."""
    host = bind.rpartition(":")[0].strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_STREAM) as probe:  # Under Wine, UDP would accept any address.
            probe.bind((host, 0))
    except OSError as error:
        raise TransportError(f"cannot open a socket on {bind}. Use an address of this machine.") from error
