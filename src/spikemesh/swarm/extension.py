"""The interface through which code above the core adds to what a node does. `spikemesh.public` is the only user."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from spikemesh.swarm.codec import Refusal


class Extension:
    """What a node does besides replicating its run. This base class does nothing.

    Assign one to `Node.extension` before the node runs. The node calls all methods in its event loop. An extension may
    use all public parts of its node.
    """

    async def download_when_admitted(self, download: Callable[[], Awaitable[None]]) -> None:
        """Await `download`, which fetches the initial weights, once that is worthwhile. This comes before `run`.

        Raises:
            PeerUnreachable: If the caller should try again later.
        """
        await download()

    async def run(self) -> None:
        """Work in the background until canceled. Let local disk errors propagate, but not those that peers cause."""

    def answer(self, peer_id: bytes, request: bytes) -> bytes | Refusal:
        """Return the reply to the data of an `ExtensionRequest`. Nothing has validated that data yet.

        Raises:
            InvalidData: If the request is malformed.
        """
        return Refusal(reason="kind", text="this node has no extension that takes requests")

    async def release_outbox_blob(self, peer_id: bytes, digest: bytes) -> bool:
        """Return whether a peer may download a blob of the store's outbox. If so, the node then serves it."""
        return False

    async def hand_over(self) -> None:
        """Before a clean stop, pass unfinished work on to other nodes, in limited time.

        `run` has been canceled by then, but the transport still answers requests.
        """

    def report_to_admin(self) -> bytes:
        """Return what an admin's command on this machine may ask for. In a public run, that is the waiting list."""
        return b""

    def statistics(self) -> Mapping[str, Any]:
        """Return the fields of `NodeStatistics` that this extension fills in. It is called twice a second."""
        return {}
