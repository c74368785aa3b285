"""What a node of a public run does while no aggregator responds: it keeps trying, and looks for a new ticket.

A new ticket may name other relays, which an open transport cannot adopt. `TicketChanged` therefore makes
`join.run_node` open the node again, as if its user had passed that ticket. A ticket that the node cannot use changes
nothing, and one that leads nowhere lasts only until the page has another.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

from spikemesh.errors import OtherProtocol, PeerUnreachable, TicketError, TransportError, advise_upgrade, join_sentences
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import Origin
from spikemesh.run.target import check_has_route, choose_relay, fetch_ticket
from spikemesh.swarm.clock import Clock, give_up_after
from spikemesh.swarm.codec import Ticket, decode_ticket
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.node import Node
from spikemesh.utils.system.proxy import advise_on_peers
from spikemesh.utils.units import format_duration

FIRST_RETRY_S = 1.0
MAX_RETRY_S = 20.0
PAGE_PERIOD_S = 60.0
REMINDER_PERIOD_S = 600.0

KEEPS_TICKET = "This node keeps the ticket that it has."

T = TypeVar("T")


class TicketChanged(Exception):
    """The run's page has another ticket for the same run."""

    def __init__(self, ticket: Ticket, ticket_url: str) -> None:
        self.ticket = ticket
        self.ticket_url = ticket_url


class TimeLimit(Exception):
    """The duration of the option `for` has passed."""


class Waiter:
    """Waits for the aggregators of the public run that the node has joined through `origin`.

    Args:
        origin: None if the node has not joined a public run. It then neither retries nor reads a page.
        config: The node's options, which decide whether it can use a new ticket.
        deadline_s: The value of `Clock.boottime_s()` at which the node stops.
        code: The code of the node's key. A flood can keep the run from answering until the admin has approved it.
    """

    def __init__(
        self,
        origin: Origin | None,
        config: NodeConfig,
        clock: Clock,
        events: EventBus,
        deadline_s: float | None = None,
        code: str = "",
    ) -> None:
        self._origin = origin
        self._config = config
        self._clock = clock
        self._events = events
        self._deadline_s = deadline_s
        self._code = code
        # Each new ticket leads to a new waiter, so a page that always changes must not be read at once.
        self._next_read_s = clock.boottime_s() + PAGE_PERIOD_S
        self._last_problem = ""

    async def retry(self, download: Callable[[], Awaitable[T]]) -> T:
        """Call `download` until a peer delivers, or raise `TicketChanged` or `TimeLimit`."""
        if self._deadline_s is None:
            return await self._retry(download)
        async with give_up_after(self._deadline_s - self._clock.boottime_s()):
            return await self._retry(download)
        self._events.emit(Notice.warning(Code.TIME_LIMIT_REACHED, "reached the time limit; stopping"))
        raise TimeLimit

    async def _retry(self, download: Callable[[], Awaitable[T]]) -> T:
        start_s = self._clock.boottime_s()
        next_reminder_s = start_s
        has_named_version = False
        delay_s = FIRST_RETRY_S
        while True:
            try:
                return await download()
            except PeerUnreachable as error:
                if self._origin is None:
                    raise
                failure = error

            now_s = self._clock.boottime_s()
            # Another version does not end the wait, because a wrong ticket could then remove every newcomer.
            is_other_version = isinstance(failure, OtherProtocol)
            if now_s >= next_reminder_s or (is_other_version and not has_named_version):
                has_named_version |= is_other_version
                next_reminder_s = now_s + REMINDER_PERIOD_S
                self._events.emit(_describe_wait(now_s - start_s, failure, self._code))
            # The jitter keeps a night's newcomers from arriving in the same second.
            await self._clock.sleep(delay_s * random.uniform(0.5, 1.0))
            delay_s = min(2 * delay_s, MAX_RETRY_S)
            await self._read_page()

    async def watch_page(self, node: Node) -> None:
        """Read the page whenever a running node reaches no aggregator, until that raises `TicketChanged`."""
        while self._origin is not None and self._origin.ticket_url:
            await self._clock.sleep(MAX_RETRY_S)
            # An aggregator counts itself, because the page's host must not be able to move it to another relay.
            reachable = {node.id, *(peer.address.id for peer in node.peers.reachable())}
            if reachable.isdisjoint(node.ledger.roster.sealers):
                await self._read_page()

    async def _read_page(self) -> None:
        origin = self._origin
        if origin is None or not origin.ticket_url or self._clock.boottime_s() < self._next_read_s:
            return
        self._next_read_s = self._clock.boottime_s() + PAGE_PERIOD_S
        try:
            ticket = await asyncio.to_thread(fetch_ticket, origin.ticket_url)
        except (TransportError, TicketError) as error:
            self._warn_once(error.problem, KEEPS_TICKET)
            return
        if ticket == decode_ticket(origin.ticket):
            return
        if ticket.run_id != origin.run_id:
            hint = "This node keeps its run. To trust the new one, stop the node, move its folder, and join again."
            self._warn_once(f"{origin.ticket_url} now names a different run", hint)
            return

        try:
            await asyncio.to_thread(choose_relay, self._config, ticket.relays)
            check_has_route(ticket, self._config)
        except TicketError as error:
            problem = f"{origin.ticket_url} has changed, but {error.problem}"
            self._warn_once(problem, join_sentences(KEEPS_TICKET, error.hint))
            return
        self._events.emit(Notice.info(Code.TICKET_CHANGED, "the run's page has a new ticket; reconnecting"))
        raise TicketChanged(ticket, origin.ticket_url)

    def _warn_once(self, problem: str, hint: str) -> None:
        if problem != self._last_problem:
            self._events.emit(Notice.warning(Code.PAGE_TICKET_UNUSABLE, problem, hint=hint))
        self._last_problem = problem


def _describe_wait(waited_s: float, failure: PeerUnreachable, code: str) -> Notice:
    if isinstance(failure, OtherProtocol):
        text = f"cannot join the run: {failure.problem}"
        return Notice.warning(Code.OTHER_VERSION, text, hint=advise_upgrade(may_be_earlier=True))
    if waited_s >= REMINDER_PERIOD_S:
        return Notice.warning(Code.WAITING_FOR_RUN, f"still waiting for the run after {format_duration(waited_s)}")
    hint = "The organizer's computer may be asleep. Leave this running, and it continues by itself. Ctrl-C stops it."
    if code:
        hint += f" You can already apply with this PC's code: {code}."
    return Notice.warning(
        Code.WAITING_FOR_RUN,
        f"waiting for the run to come online: {failure.problem}",
        hint=join_sentences(hint, advise_on_peers()),
    )
