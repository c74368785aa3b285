"""Taking part in a run: where a ticket or a folder leads, and what a node does from its start to its end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from spikemesh.codec import decode_ticket
from spikemesh.errors import TicketError, missing, require
from spikemesh.node import Listener, address_of
from spikemesh.progress import SILENT, Progress
from spikemesh.run import volunteer as training_side
from spikemesh.run.attach import Loop
from spikemesh.run.bootstrap import Contact
from spikemesh.run.config.node_config import NodeConfig, place_of
from spikemesh.run.config.parsing import as_folder, check_apart, check_is_ticket, check_relay
from spikemesh.run.folder import RunFolder, Traces
from spikemesh.run.monitor.events import Alone, Done, Left, TimeIsUp
from spikemesh.run.open import OpenNode, enter_run, open_node
from spikemesh.run.volunteer import Training, with_text


@dataclass(frozen=True, kw_only=True)
class Joining:
    """Where a node lives, how it takes part, and whom it asks first: nobody where it goes on with what it has."""

    folder: RunFolder
    settings: NodeConfig
    contact: Contact | None
    training: Training | None
    not_founder: bool = False
    """The founder's key may give way to a new one, if it has to."""
    traces: Traces | None = None
    """Of a newcomer, to be removed where no run is found."""


def prepare(
    run: str | Path,
    folder: Path | None,
    said: Mapping[str, object],
    *,
    loop: Loop | None = None,
    not_founder: bool = False,
    progress: Progress = SILENT,
) -> Joining:
    """From a ticket, or the folder of a run made or joined before. `TicketError` if it is neither.

    What is `said` goes before what the ticket says, and that before what the folder remembers (`Settings`). The text is
    looked at: `DataError`. Nothing is written or dialled. Without `folder`, a ticket leads to runs/ and the run's id.
    """
    if missing("node"):  # then nobody can look what the folder says, so whoever may need more is told all at once
        require("node", *(["train"] if said.get("train", True) else []))
    contact = traces = None
    if (path := as_folder(run)) is not None:
        place = RunFolder.existing(path)
        settings = place.settings()
    else:
        run_id, peer, named = decode_ticket(str(check_is_ticket(run)))
        contact, place = (run_id, address_of(peer)), RunFolder(folder or Path("runs") / run_id.hex()[:12])
        if place.has_genesis and place.run_id() != run_id:
            raise TicketError(f"{place.path} belongs to another run than this ticket. Choose another --folder.")
        relay = check_relay(peer.relay_url)
        settings = place.settings().changed({"bucket": named, **({"relay": relay} if relay else {})})
        traces = Traces(place)
    settings = settings.changed(said)
    if contact is not None and not (contact[1].addresses or settings.relay or settings.bucket):
        raise TicketError(
            "this ticket names nobody to ask: its run lies in a bucket that everybody names for themselves, "
            "such as a folder on a shared disk. Ask where it is, and join with --bucket and its path or URL."
        )
    training = None
    if settings.train or loop is not None:
        require("train")
        if settings.data:
            check_apart(place.path, place_of(settings.data))
        known = place.text()
        training = with_text(Training(settings=settings, loop=loop, known=known, is_named="data" in said), progress)
    return Joining(
        folder=place,
        settings=settings,
        contact=contact,
        training=training,
        not_founder=not_founder,
        traces=traces,
    )


async def take_part(
    joining: Joining,
    *,
    until: Callable[[Coroutine[None, None, None]], Awaitable[None]],
    listeners: Sequence[Listener] = (),
) -> None:
    """Run the node, and train if it was told to. Whatever the disk raises ends it; peers cannot.

    `until` runs the work that it is given, cancels it when it is time to leave, and returns; then the node leaves in
    order, with the merged model written. What happens meanwhile is told to `listeners`.
    """
    contact, training = joining.contact, joining.training
    async with open_node(
        joining.folder,
        joining.settings,
        contact=contact,
        listeners=listeners,
        not_founder=joining.not_founder,
        traces=joining.traces,
    ) as opened:
        await until(_work(opened, contact, training))
        if training is not None:
            await asyncio.to_thread(training_side.export_model, opened)
        replica = opened.node.ledger.replica
        opened.node.events.tell(Left(num_contributions=len(replica.records.visible), digest=replica.sum.digest.hex()))


class _Over(Exception):
    """The node has taken part for as long as it was told."""


async def _leave_in_time(opened: OpenNode) -> None:
    if (left_s := opened.leaves_s) is not None:
        await opened.node.clock.sleep(left_s)
        raise _Over


async def _work(opened: OpenNode, contact: Contact | None, training: Training | None) -> None:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(_leave_in_time(opened))
            group.create_task(opened.relay.run())
            group.create_task(opened.node.run())
            if not await enter_run(opened, contact):
                opened.node.events.tell(Alone())
            opened.tell(None)
            volunteer = None
            if training is not None:
                volunteer = await asyncio.to_thread(training_side.make_volunteer, opened, training)
            group.create_task(opened.tell_forever(volunteer))
            if volunteer is not None:
                group.create_task(training_side.export_forever(opened))
                await volunteer.run()
                await asyncio.to_thread(training_side.export_model, opened)
                if opened.signer.strange is None:
                    opened.node.events.tell(Done(folder=str(opened.folder.path), num_own=opened.statistics().num_own))
            await asyncio.Event().wait()
    except* _Over:
        opened.node.events.tell(TimeIsUp(after=opened.settings.stay))
