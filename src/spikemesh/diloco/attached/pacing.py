"""Keep a fast worker of `attach(workers=N)` level with the slower ones, so that nobody trains on alone at the end.

This is stale-synchronous training (Ho et al. 2013). Each update says how many steps its worker has taken. A worker
waits while it is a round and a quarter ahead of the latest update of a connected member that still trains. The quarter
lets updates travel while the loop trains on.

Workers compare steps, because their rounds may differ in length. A worker waits only for those that have published
fewer steps, so the last one never waits, and there is no deadlock. A lead that exists when two workers first meet is
ignored, or a newcomer would hold up the group until it had repeated the whole run.
"""

from __future__ import annotations

from dataclasses import dataclass

from spikemesh.diloco.round_length import RoundLength
from spikemesh.notices import Code, Notice, log_notice
from spikemesh.swarm.node import Node

TIMEOUT_ROUNDS = 10
"""By default, a round waits at most this many times as long as its own steps take."""

MIN_TIMEOUT_S = 30.0
"""The default time limit is at least this long, because the network's delays do not shrink with the rounds."""

FIRST_NOTICE_S = 5.0
NOTICE_FACTOR = 10
"""The user is told when the waits for one worker add up to `FIRST_NOTICE_S`, and whenever they have grown tenfold."""


@dataclass(kw_only=True)
class _OtherWorker:
    """What a `Pacer` remembers about another worker.

    Attributes:
        step: The step of its latest update.
        head_start: The steps by which this worker was ahead when the two first met. It need not make up for those.
        timed_out_step: Its step when a wait for it last timed out. It is not waited for until it gets further.
        waited_s: The sum of all waits for it.
    """

    key: bytes
    name: str
    step: int
    head_start: int
    timed_out_step: int = -1
    waited_s: float = 0.0
    next_notice_s: float = FIRST_NOTICE_S

    @property
    def label(self) -> str:
        short_key = self.key.hex()[:10]
        return f"{self.name} ({short_key})" if self.name else short_key


class Pacer:
    """Decides whether the loop waits for slower workers, and tells the user. Use it from the loop's thread.

    Args:
        timeout_s: The longest time that one round waits in all. With None, it follows from the duration of a round.
    """

    def __init__(self, node: Node, round_length: RoundLength, timeout_s: float | None) -> None:
        self._node = node
        self._round_length = round_length
        self._timeout_s = timeout_s
        self._others: dict[bytes, _OtherWorker] = {}
        self._published_step = 0
        self._round_waited_s = 0.0  # Since this worker's latest update.

    @property
    def timeout_s(self) -> float:
        if self._timeout_s is not None:
            return self._timeout_s
        return max(MIN_TIMEOUT_S, TIMEOUT_ROUNDS * self._round_length.training_s)

    def must_wait(self, step: int) -> bool:
        """Return whether the loop, which has taken `step` steps, must wait. Report each wait with `record_wait`."""
        return bool(self._find_awaited(step))

    def record_wait(self, step: int, duration_s: float) -> None:
        """Note a part of a wait. If the round's time is up, give up on the workers that are still behind."""
        awaited = self._find_awaited(step)
        self._round_waited_s += duration_s
        for other in awaited:
            other.waited_s += duration_s
            if self._round_waited_s >= self.timeout_s:
                other.timed_out_step = other.step
                self._node.events.emit(self._describe_timeout(other))  # The bus limits how often this is repeated.
            elif other.waited_s >= other.next_notice_s:
                other.next_notice_s *= NOTICE_FACTOR
                log_notice(self._describe_wait(other, step))

    def _find_awaited(self, step: int) -> list[_OtherWorker]:
        """Return the workers that are too far behind, or none if this round's time for waiting is used up."""
        published_step = self._get_published_step(self._node.id)
        if published_step != self._published_step:
            self._published_step = published_step
            self._round_waited_s = 0.0
        if self._round_waited_s >= self.timeout_s:
            return []

        max_lead = self._round_length.num_steps + self._round_length.max_lag_steps
        awaited = []
        for other in self._update_others():
            is_far_behind = step - other.step - other.head_start >= max_lead
            # The worker that has published the fewest steps never waits, so no two workers wait for each other.
            has_published_less = other.step < published_step
            is_progressing = other.step > other.timed_out_step
            if is_far_behind and has_published_less and is_progressing:
                awaited.append(other)
        return awaited

    def _update_others(self) -> list[_OtherWorker]:
        """Return the connected members that still train, with their current steps."""
        others = []
        for peer in self._node.find_members():
            if not peer.is_training:
                continue
            key = peer.address.id
            step = self._get_published_step(key)
            if key not in self._others:
                head_start = max(0, self._published_step - step)
                self._others[key] = _OtherWorker(key=key, name=peer.name, step=step, head_start=head_start)
            self._others[key].step = step
            others.append(self._others[key])
        return others

    def _get_published_step(self, key: bytes) -> int:
        latest = self._node.ledger.records.get_latest(key)
        return 0 if latest is None else latest.step

    def _describe_wait(self, other: _OtherWorker, step: int) -> Notice:
        text = (
            f"waiting for the slower worker {other.label}, so that it does not train on alone at the end. It has "
            f"published step {other.step}, and this worker is at step {step}. The waits add up to "
            f"{other.waited_s:.0f} s so far, and each round waits at most {self.timeout_s:.0f} s"
        )
        hint = "If all workers have the same kind of data, pass `pace_timeout_s=0` to train at full speed."
        fields = {"peer": other.key.hex(), "waited_s": other.waited_s, "timeout_s": self.timeout_s}
        return Notice.warning(Code.WAITING_FOR_SLOWER_WORKER, text, hint=hint, **fields)

    def _describe_timeout(self, other: _OtherWorker) -> Notice:
        text = (
            f"stopped waiting for the worker {other.label} after {self.timeout_s:.3g} s. This worker trains on, and "
            "waits for it again once it has published more"
        )
        hint = "To wait longer, raise `pace_timeout_s`."
        return Notice.warning(Code.PACING_TIMED_OUT, text, hint=hint, peer=other.key.hex(), timeout_s=self.timeout_s)
