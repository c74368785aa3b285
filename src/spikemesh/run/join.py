"""Taking part in a run: where a ticket or a folder leads, and what a node does from its start to its end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from spikemesh.codec import decode_ticket
from spikemesh.errors import TicketError, missing_packages, require_extras
from spikemesh.node import Listener, to_peer_address
from spikemesh.progress import SILENT, Progress
from spikemesh.run import volunteer as training_side
from spikemesh.run.bootstrap import Contact
from spikemesh.run.config.node_config import NodeConfig, decode_path
from spikemesh.run.config.parsing import check_relay, check_separate_folders, check_ticket_prefix, find_folder
from spikemesh.run.custom_loop import TrainingLoop
from spikemesh.run.folder import FolderCleanup, RunFolder
from spikemesh.run.monitor.events import NodeStopped, NoPeersReachable, TimeLimitReached, TrainingFinished
from spikemesh.run.session import NodeSession, connect_to_run, open_node
from spikemesh.run.volunteer import TrainingSetup, load_dataset


@dataclass(frozen=True, kw_only=True)
class JoinPlan:
    """Where a node lives, how it takes part, and whom it asks first: nobody where it goes on with what it has."""

    folder: RunFolder
    config: NodeConfig
    contact: Contact | None
    training: TrainingSetup | None
    not_founder: bool = False
    """The founder's key may give way to a new one, if it has to."""
    cleanup: FolderCleanup | None = None
    """Of a newcomer, to be removed where no run is found."""


def prepare_join(
    run: str | Path,
    folder: Path | None,
    options: Mapping[str, object],
    *,
    loop: TrainingLoop | None = None,
    not_founder: bool = False,
    progress: Progress = SILENT,
) -> JoinPlan:
    """From a ticket, or the folder of a run made or joined before. `TicketError` if it is neither.

    What is `said` goes before what the ticket says, and that before what the folder remembers (`Settings`). The text is
    looked at: `DataError`. Nothing is written or dialled. Without `folder`, a ticket leads to runs/ and the run's id.
    """
    if missing_packages(
        "node"
    ):  # then nobody can look what the folder says, so whoever may need more is told all at once
        require_extras("node", *(["train"] if options.get("train", True) else []))
    contact = cleanup = None
    if (path := find_folder(run)) is not None:
        run_folder = RunFolder.open_existing(path)
        config = run_folder.read_config()
    else:
        run_id, peer, ticket_buckets = decode_ticket(str(check_ticket_prefix(run)))
        contact, run_folder = (run_id, to_peer_address(peer)), RunFolder(folder or Path("runs") / run_id.hex()[:12])
        if run_folder.has_genesis and run_folder.read_run_id() != run_id:
            raise TicketError(f"{run_folder.path} belongs to another run than this ticket. Choose another --folder.")
        relay = check_relay(peer.relay_url)
        config = run_folder.read_config().with_options(
            {"bucket": ticket_buckets, **({"relay": relay} if relay else {})}
        )
        cleanup = FolderCleanup(run_folder)
    config = config.with_options(options)
    if contact is not None and not (contact[1].addresses or config.relay or config.bucket):
        raise TicketError(
            "this ticket names nobody to ask: its run lies in a bucket that everybody names for themselves, "
            "such as a folder on a shared disk. Ask where it is, and join with --bucket and its path or URL."
        )
    training = None
    if config.train or loop is not None:
        require_extras("train")
        if config.data:
            check_separate_folders(run_folder.path, decode_path(config.data))
        fingerprint = run_folder.read_fingerprint()
        training = load_dataset(
            TrainingSetup(config=config, loop=loop, fingerprint=fingerprint, is_data_explicit="data" in options),
            progress,
        )
    return JoinPlan(
        folder=run_folder,
        config=config,
        contact=contact,
        training=training,
        not_founder=not_founder,
        cleanup=cleanup,
    )


async def run_node(
    plan: JoinPlan,
    *,
    until: Callable[[Coroutine[None, None, None]], Awaitable[None]],
    listeners: Sequence[Listener] = (),
) -> None:
    """Run the node, and train if it was told to. Whatever the disk raises ends it; peers cannot.

    `until` runs the work that it is given, cancels it when it is time to leave, and returns; then the node leaves in
    order, with the merged model written. What happens meanwhile is told to `listeners`.
    """
    contact, training = plan.contact, plan.training
    async with open_node(
        plan.folder,
        plan.config,
        contact=contact,
        listeners=listeners,
        not_founder=plan.not_founder,
        cleanup=plan.cleanup,
    ) as session:
        await until(_run_tasks(session, contact, training))
        if training is not None:
            await asyncio.to_thread(training_side.export_model, session)
        replica = session.node.ledger.replica
        session.node.events.emit(
            NodeStopped(num_contributions=len(replica.records.visible), digest=replica.accumulator.digest.hex())
        )


class _TimeLimit(Exception):
    """The node has taken part for as long as it was told."""


async def _enforce_time_limit(session: NodeSession) -> None:
    if (remaining_s := session.exit_in_s) is not None:
        await session.node.clock.sleep(remaining_s)
        raise _TimeLimit


async def _run_tasks(session: NodeSession, contact: Contact | None, training: TrainingSetup | None) -> None:
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(_enforce_time_limit(session))
            group.create_task(session.relay.run())
            group.create_task(session.node.run())
            if not await connect_to_run(session, contact):
                session.node.events.emit(NoPeersReachable())
            session.write_status(None)
            volunteer = None
            if training is not None:
                volunteer = await asyncio.to_thread(training_side.make_volunteer, session, training)
            group.create_task(session.write_status_forever(volunteer))
            if volunteer is not None:
                group.create_task(training_side.export_forever(session))
                await volunteer.run()
                await asyncio.to_thread(training_side.export_model, session)
                if session.signer.foreign_seq is None:
                    session.node.events.emit(
                        TrainingFinished(
                            folder=str(session.folder.path),
                            num_own_contributions=session.statistics().num_own_contributions,
                        )
                    )
            await asyncio.Event().wait()
    except* _TimeLimit:
        session.node.events.emit(TimeLimitReached(duration=session.config.duration))
