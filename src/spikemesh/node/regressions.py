"""After which contributions the merged model got worse, on text that nobody here trains on."""

from __future__ import annotations

from collections import deque

from spikemesh.crdt import RecordSet
from spikemesh.node.events import Events, Worse
from spikemesh.node.statistics import Setback

WORSE_BY = 0.1
"""Nats per byte between two rounds. Honest merges waver by less: see docs/lab-notes.md."""
MAX_KEPT = 8
MAX_NAMED = 64


class Setbacks:
    """Is told what the merged model is worth at the start of each round."""

    def __init__(self, events: Events) -> None:
        self._events, self._last = events, (float("inf"), RecordSet())
        self.found: deque[Setback] = deque(maxlen=MAX_KEPT)

    def judged(self, loss: float, records: RecordSet) -> None:
        """The model that these records stand for has this loss, in nats per byte."""
        (before, were), self._last = self._last, (loss, records)
        if loss <= before + WORSE_BY:
            return
        new = sorted((body.author.hex(), body.seq) for tag, body in records.visible.items() if tag not in were.visible)
        named = tuple(f"{author}:{seq}" for author, seq in new[:MAX_NAMED])
        self.found.append(Setback(before=before, after=loss, num_contributions=len(new), contributions=named))
        self._events.tell(Worse(before=before, after=loss, num_contributions=len(new)))
