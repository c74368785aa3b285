"""Pass the events of an attached model's node to Python's `logging`."""

from __future__ import annotations

import logging

from spikemesh.run.monitor import alerts, events
from spikemesh.swarm import events as node_events
from spikemesh.swarm.events import Event

logger = logging.getLogger("spikemesh")

ROUTINE_EVENTS = (
    alerts.ProgressUpdate,
    events.DownloadingInitialWeights,
    events.NodeReturned,
    events.NodeStarted,
    events.NodeStopped,
    events.NoPeersReachable,
    events.RequestingRun,
    node_events.BucketWasEmpty,
    node_events.PeerConnected,
)
"""The important events that are logged at the level INFO. The others are warnings, which Python shows by default."""


def log_event(event: Event) -> None:
    if not event.is_important:
        level = logging.DEBUG
    elif isinstance(event, ROUTINE_EVENTS):
        level = logging.INFO
    else:
        level = logging.WARNING
    logger.log(level, "spikemesh: %s", event)
