"""Plug the two sides of a public run into a node.

A node that can build the model has both, because the admin can change its role at any time. Each side does nothing in
the other roles.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from spikemesh.public.aggregator.aggregator import Aggregator
from spikemesh.public.guest.guest import Guest
from spikemesh.public.protocol import decode_submission
from spikemesh.public.screening.model import ScreeningModel
from spikemesh.public.status import describe_aggregator, describe_guest
from spikemesh.run.config.link import FAST_LINK, Link
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import Refusal
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.extension import Extension
from spikemesh.swarm.node import Node

HAND_OVER_TIMEOUT_S = 15.0
"""How long a stopping node waits for others to download its last update or aggregate."""


class PublicExtension(Extension):
    """What a node of a public run does besides replicating it.

    Args:
        screening_model: The functions with which the node can screen updates. Without them, it takes none.
        link: The speeds of its connection, which limit the number of its slots.
    """

    def __init__(self, node: Node, screening_model: ScreeningModel | None = None, link: Link = FAST_LINK) -> None:
        self._node = node
        self.guest = Guest(node)
        self.aggregator = None if screening_model is None else Aggregator(node, screening_model, link)

    async def download_when_admitted(self, download: Callable[[], Awaitable[None]]) -> None:
        await self.guest.download_with_slot(download)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            if self.aggregator is not None:
                group.create_task(self.aggregator.run())
            group.create_task(self.guest.run())

    def answer(self, peer_id: bytes, request: bytes) -> bytes | Refusal:
        submission = decode_submission(request)
        if self.aggregator is None or not self.aggregator.is_active:
            return Refusal(reason="not aggregator", text="this node does not take the updates of guests now")
        return encode(self.aggregator.queue.answer(peer_id, submission))

    async def release_outbox_blob(self, peer_id: bytes, digest: bytes) -> bool:
        return peer_id in self._node.ledger.roster.sealers and await self.guest.outbox.release(digest, peer_id)

    async def hand_over(self) -> None:
        """Let a guest deliver its last update, and an aggregator publish its open cohorts."""
        await self.guest.flush(HAND_OVER_TIMEOUT_S)
        await self.guest.save_account()
        if self.aggregator is not None and await self.aggregator.hand_over():
            async with give_up_after(HAND_OVER_TIMEOUT_S):
                await self._node.wait_until_fetched()

    def report_to_admin(self) -> bytes:
        return b"" if self.aggregator is None else encode(self.aggregator.queue.door.list_applicants())

    def statistics(self) -> Mapping[str, Any]:
        if self._node.role == "guest" or (self._node.role == "banned" and self.guest.outbox.newest is not None):
            return {"guest": describe_guest(self.guest)}
        if self.aggregator is not None and self._node.context.is_sealer:
            return {"aggregator": describe_aggregator(self.aggregator, self._node)}
        return {}
