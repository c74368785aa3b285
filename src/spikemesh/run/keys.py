"""Find and store a run's secret keys, and build the tickets with which others join.

There are three kinds of key:

- The *admin key* signs decisions. It is kept outside the node's folder, so that sharing the folder does not leak it.
- A node's *identity* signs its updates, and is kept in its folder.
- An invite is derived from the admin key and a name. A node keeps its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
from collections.abc import Sequence
from pathlib import Path

from spikemesh.errors import ModerationError, SpikemeshError, StoreCorrupt, TicketError
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.codec import PeerInfo, Ticket, decode_ticket, encode_ticket, is_portable_url
from spikemesh.swarm.codec.ticket import MAX_TICKET_KEYS, MAX_TICKET_PEERS
from spikemesh.swarm.crdt import Genesis, Roster
from spikemesh.swarm.identity import KEY_FILE_NAME, NAME_DIGITS, Identity
from spikemesh.swarm.sync.peers import to_peer_info
from spikemesh.swarm.transport import PeerAddress, Transport
from spikemesh.utils.files import write_file_atomic
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.files.os_errors import os_errors
from spikemesh.utils.system.files import read_file
from spikemesh.utils.system.folders import get_config_folder
from spikemesh.utils.units import quote_path

ADMIN_KEYS_VARIABLE = "SPIKEMESH_ADMIN_KEYS"
"""The environment variable that overrides the folder of the admin keys."""

ADDRESS_POLL_S = 1.0

MAX_AGGREGATOR_ADDRESSES = 4
"""An aggregator reports its own addresses, and must not be able to make a ticket too long."""


def get_admin_key_folder() -> Path:
    return Path(os.environ.get(ADMIN_KEYS_VARIABLE) or get_config_folder() / "admin-keys")


def get_admin_key_path(public_key: bytes) -> Path:
    """Return where this machine keeps the admin key with this public key. The file need not exist."""
    return get_admin_key_folder() / f"{public_key.hex()[:NAME_DIGITS]}.key"


def save_admin_key(key: Identity) -> Path:
    """Store an admin key, readable only by its owner, and return its path."""
    path = get_admin_key_path(key.id)
    with os_errors(f"creating the folder for admin keys (set {ADMIN_KEYS_VARIABLE} to use another one)", path.parent):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    key.save(path)
    return path


def load_admin_key(genesis: Genesis) -> Identity | None:
    """Return the run's admin key, or None if this machine does not have it."""
    path = get_admin_key_path(genesis.admin)
    key = Identity.load(path)
    if key is not None and key.id != genesis.admin:
        raise StoreCorrupt(f"{path} is not this run's admin key. Restore the file from your backup, or delete it.")
    return key


def require_admin_key(genesis: Genesis) -> Identity:
    """Return the run's admin key. Raise `ModerationError` if this machine does not have it."""
    if (key := load_admin_key(genesis)) is None:
        raise ModerationError(
            f"only the run's admin can do this, and there is no admin key at {get_admin_key_path(genesis.admin)}.",
            hint="If you are the admin, copy that file from the machine that created the run. If that machine is lost, "
            "use `spikemesh recover BACKUP NEW_FOLDER`.",
        )
    return key


def load_identity(folder: RunFolder) -> Identity | None:
    """Return the node's key, or None if it needs one. Raise `StoreCorrupt` if the key that it ran with is lost."""
    path = folder.path / KEY_FILE_NAME
    last_id = folder.read_node_id()
    if last_id is None:
        return Identity.load(path)
    with contextlib.suppress(StoreCorrupt):
        key = Identity.load(path)
        was_renewed = _get_retired_path(folder, last_id).exists()  # A crash may have interrupted `renew_identity`.
        if key is not None and (key.id == last_id or was_renewed):
            return key
    raise StoreCorrupt(
        f"{path} is missing or damaged, and no other node has this key.",
        hint="Restore the file from a backup, or continue as a new node with "
        f"`spikemesh config {quote_path(folder.path)} --new-identity`.",
    )


def renew_identity(folder: RunFolder) -> tuple[Path | None, Identity]:
    """Replace the node's key, even if it is lost. Return where the old key was saved, if anywhere, and the new one.

    Raises:
        StoreBusy: If the node is running.
    """
    path = folder.path / KEY_FILE_NAME
    with folder_lock(folder.path, names_host=True):
        backup = None
        with contextlib.suppress(StoreCorrupt):
            old = Identity.load(path)
            if old is not None:
                backup = _get_retired_path(folder, old.id)
                old.save(backup)
        new = Identity.generate()
        new.save(path)
        if folder.read_node_id() is not None:
            folder.write_node_id(new.id)
    return backup, new


def _get_retired_path(folder: RunFolder, node_id: bytes) -> Path:
    return folder.path / f"identity-{node_id.hex()[:NAME_DIGITS]}.key"


def make_ticket(folder: RunFolder, peers: Sequence[PeerInfo], invite: Identity | None) -> str:
    """Encode a ticket. It includes only the buckets whose URLs also work on other machines."""
    config = _read_ticket_options(folder)
    buckets = tuple(filter(is_portable_url, config.bucket))
    secret = None if invite is None else invite.secret
    is_public = folder.read_genesis().is_public
    return encode_ticket(folder.read_run_id(), peers, buckets, secret, _read_relay(folder), is_public=is_public)


def _read_ticket_options(folder: RunFolder) -> NodeConfig:
    return folder.read_config(lambda name: name in ("bucket", "relay"))


def _read_relay(folder: RunFolder) -> str:
    """Return the relays that the node's tickets pass on: its owner's, or else those of its own ticket."""
    return _read_ticket_options(folder).relay or folder.read_ticket_relays()


def write_ticket(folder: RunFolder, address: PeerAddress) -> None:
    """Save the ticket of the running node, from which other processes learn its address."""
    ticket = make_ticket(folder, [to_peer_info(address)], get_shared_invite(folder))
    write_file_atomic(folder.ticket_path, ticket.encode() + b"\n", private=True)


async def keep_ticket_current(folder: RunFolder, transport: Transport) -> None:
    """Save the ticket again whenever the node's address or home relay changes. Run until canceled."""
    saved = transport.address
    while True:
        await asyncio.sleep(ADDRESS_POLL_S)
        address = transport.address
        if address != saved:
            # The old ticket still works through the relays, so a half-edited config.toml must not stop the node.
            with contextlib.suppress(OSError, SpikemeshError):
                write_ticket(folder, address)
                saved = address


def get_shared_invite(folder: RunFolder) -> Identity | None:
    """Return the invite that the node's ticket carries by default. A public run's ticket is meant to be posted."""
    return None if folder.read_genesis().is_public else folder.read_invite()


def get_current_ticket(folder: RunFolder, invite: str | bool = True) -> str:
    """Return a ticket that leads to the running node or, if no node is running, to the run's buckets.

    The ticket of a public run also leads to its aggregators.

    Args:
        folder: The node's folder.
        invite: The name of the invite to include, or False for none. True includes `get_shared_invite`.

    Raises:
        TicketError: If there is neither a running node nor a bucket, nor a relay at which to find an aggregator.
        ModerationError: If the invite is unknown or revoked, or is another's and this machine lacks the admin key.
    """
    key = _find_invite(folder, invite) if invite is not False else None
    # A named invite may be used much later, so its ticket also lists other members, in case this one is offline.
    others = _list_saved_members(folder)[: MAX_TICKET_PEERS - 1] if isinstance(invite, str) else []
    is_public = folder.read_genesis().is_public
    if is_public and not others:
        others = _list_other_aggregators(folder)
    saved = _read_saved_ticket(folder)
    if saved is not None:
        # The node has saved the buckets and relays that it uses, which `config.toml` may no longer have.
        secret = None if key is None else key.secret
        peers = [*saved.peers, *others]
        return encode_ticket(saved.run_id, peers, saved.buckets, secret, saved.relays, is_public=is_public)
    if is_public and has_relays(folder):
        return make_ticket(folder, [_describe_self(folder), *others], key)
    if others or _read_ticket_options(folder).bucket:
        return make_ticket(folder, others or [PeerInfo(id=_read_own_id(folder))], key)
    raise TicketError(
        f"no node is running in {folder.path}, so a ticket would lead nowhere.",
        hint=f"Start the node with `spikemesh join {quote_path(folder.path)}`.",
    )


def get_public_ticket(folder: RunFolder) -> str:
    """Return the ticket for a public run's page. It has no invite, and leads to this node and to the aggregators.

    The node need not have run yet. With relays, a key is enough to find a node, so the ticket outlives any change of
    address. The options `relay` and `bucket` cannot hold credentials, so they stay.
    """
    return make_ticket(folder, [_describe_self(folder), *_list_other_aggregators(folder)], None)


def _describe_self(folder: RunFolder) -> PeerInfo:
    """Return this node's key, with only those addresses that are needed or are meant to be public."""
    host, _, port = _read_bind(folder).rpartition(":")
    known_port = int(port) or folder.read_port()
    saved = _read_saved_ticket(folder)
    addresses: tuple[str, ...] = ()
    if saved is not None:
        addresses = saved.peers[0].addresses
    elif known_port and not ipaddress.ip_address(host.strip("[]")).is_unspecified:
        addresses = (f"{host}:{known_port}",)

    global_addresses = tuple(filter(_is_global, addresses))
    if not has_relays(folder):
        addresses = global_addresses or addresses
    elif int(port):  # Whoever chooses a port has a server or has forwarded the port, and expects direct connections.
        addresses = global_addresses
    else:
        addresses = ()
    return PeerInfo(id=_read_own_id(folder), addresses=addresses)


def _list_other_aggregators(folder: RunFolder) -> list[PeerInfo]:
    """Return the other aggregators, even those that are offline. They have addresses only in a run without relays."""
    keys = sorted(read_records(folder.path).roster.sealers - {_read_own_id(folder)})
    addresses = {}
    if keys and not has_relays(folder):
        addresses = {peer.id: peer.addresses[:MAX_AGGREGATOR_ADDRESSES] for peer in folder.read_peers()}
    return [PeerInfo(id=key, addresses=addresses.get(key, ())) for key in keys[: MAX_TICKET_KEYS - 1]]


def _read_own_id(folder: RunFolder) -> bytes:
    return folder.read_node_id() or Identity.load_or_create(folder.path).id


def _read_bind(folder: RunFolder) -> str:
    return folder.read_config(lambda name: name == "bind").bind


def has_relays(folder: RunFolder) -> bool:
    """Return whether others can find the node by its key alone."""
    from spikemesh.swarm.transport.relays import resolve_relays

    return bool(resolve_relays(_read_relay(folder), _read_bind(folder)).urls)


def _is_global(address: str) -> bool:
    host, _, _ = address.rpartition(":")
    return ipaddress.ip_address(host.strip("[]")).is_global


def _list_saved_members(folder: RunFolder) -> list[PeerInfo]:
    roster = read_records(folder.path).roster
    proofs = folder.read_peer_proofs()
    return [to_peer_info(peer) for peer in folder.read_peers() if roster.is_member(peer.id, proofs.get(peer.id))]


def _read_saved_ticket(folder: RunFolder) -> Ticket | None:
    """Return the ticket of the running node, or None if it is not listening."""
    if not (folder.is_running and folder.ticket_path.is_file()):
        return None
    try:
        return decode_ticket(read_file(folder.ticket_path).decode(errors="replace"))
    except TicketError as error:
        raise StoreCorrupt(f"{folder.ticket_path} is damaged. Restart the node, which writes it again.") from error


def _find_invite(folder: RunFolder, name: str | bool) -> Identity | None:
    roster = read_records(folder.path).roster
    invites = roster.invites
    own = folder.read_invite()
    if isinstance(name, str):
        if (invite := next((item for item in invites.values() if item.name == name), None)) is None:
            raise ModerationError(
                f"there is no invite named {name!r}.",
                hint=f"Create one with `spikemesh admin invite {quote_path(folder.path)} NAME`.",
            )
        is_own = own is not None and own.id == invite.key
        key = own if is_own else require_admin_key(folder.read_genesis()).derive_invite(name)
    else:
        key = get_shared_invite(folder)
    if key is not None and key.id in invites and key.id in roster.revoked:
        raise ModerationError(
            f"the invite {invites[key.id].name!r} has been revoked, so its ticket would admit nobody.",
            hint="Have the admin create another with `spikemesh admin invite THEIR_FOLDER NAME`, or get a ticket that "
            f"only follows the run with `spikemesh ticket {quote_path(folder.path)} --no-invite`.",
        )
    return key


def will_be_guest(folder: RunFolder, roster: Roster) -> bool:
    """Return whether the node in `folder`, which need not have started yet, is a guest of a public run."""
    if not roster.genesis.is_public or folder.read_invite() is not None:
        return False
    identity = load_identity(folder)
    return identity is None or not roster.is_member(identity.id, None)
