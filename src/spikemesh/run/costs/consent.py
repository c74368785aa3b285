"""Keep a run from raising a node's costs beyond the limit that its user has seen.

Costs rise in two ways: the admin decides something, or the history grows. The node's folder therefore holds the
decisions and the size of the history that the user has accepted. A node compares two estimates with the same options
and hardware: one for those decisions, and one for all. A change that the user makes thus never needs consent.

An estimate can be wrong, and a run can lie about its dataset. So a volunteer's node also has a monthly limit of
traffic, which follows from the accepted estimate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec

from spikemesh.notices import Code, Notice
from spikemesh.run.backups import read_with_backup, write_with_backup
from spikemesh.run.costs.traffic import TrafficMeter
from spikemesh.run.costs.usage import Costs, compute_growth_bytes
from spikemesh.run.folder import ACCEPTED, RunFolder
from spikemesh.swarm.crdt import Roster, SignedManifest
from spikemesh.swarm.node import Node
from spikemesh.utils.units import format_bytes, quote_path

POLL_S = 1.0


class Accepted(msgspec.Struct, frozen=True):
    """The state of the run whose costs the user has accepted: the ids of its decisions in hex, and its history."""

    decisions: tuple[str, ...] = ()
    history_bytes: int = 0


def accept_costs(folder: RunFolder, roster: Roster, history_bytes: int) -> None:
    """Note that the user of the node in `folder` accepts the costs of these decisions and of a history of this size."""
    decisions = tuple(decision_id.hex() for decision_id in sorted(roster.decisions))
    write_with_backup(folder.path / ACCEPTED, msgspec.json.encode(Accepted(decisions, history_bytes)))


def read_accepted(folder: RunFolder) -> Accepted:
    """Return what the user has accepted. Without an intact file, that is only the run as it was created."""
    try:
        return msgspec.json.decode(read_with_backup(folder.path / ACCEPTED) or b"", type=Accepted)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return Accepted()


class Consent:
    """Puts a node on hold while the run would cost more than its user has accepted.

    Args:
        estimate_costs: Returns this node's costs under a set of decisions.
        meter: Gets the monthly limit that the accepted costs allow.
    """

    def __init__(
        self, node: Node, folder: RunFolder, estimate_costs: Callable[[Roster], Costs], meter: TrafficMeter
    ) -> None:
        self._meter = meter
        self._limit_basis: object = None
        self._node = node
        self._folder = folder
        self._estimate_costs = estimate_costs
        self._checked: tuple[Roster, Accepted] | None = None
        self._offered_bytes = 0  # The largest history that was offered under the decisions in `_checked`.
        self._max_history_bytes = 0
        self._change = ""  # What the admin has done that needs consent.

    async def run(self) -> None:
        """Follow the run and the user's answer until canceled. The admin has accepted everything by signing."""
        if self._node.admin is not None:
            return
        self._node.admission.switch_listeners.append(lambda _old, _new: self._check())
        self._node.context.catch_up.before_download = self._check
        while True:
            self._check()
            await asyncio.sleep(POLL_S)

    def _check(self, offered: SignedManifest | None = None) -> None:
        """Begin or end the hold. `offered` is a manifest that the node will download unless it is on hold."""
        ledger = self._node.ledger
        accepted = read_accepted(self._folder)
        if self._checked != (ledger.roster, accepted):
            self._compare_decisions(accepted, ledger.roster)
        if offered is not None:
            self._offered_bytes = max(self._offered_bytes, offered.history_bytes)
        history_bytes = max(self._offered_bytes, ledger.manifest.signed.history_bytes)

        if self._change:
            alternative = " The node also resumes if the admin takes the change back."
            hold = self._ask(self._change, accepted.history_bytes, alternative)
        # If a sealer paused, everybody else would have to stop too.
        elif history_bytes > self._max_history_bytes and not self._node.context.is_sealer:
            growth = format_bytes(compute_growth_bytes(ledger.roster))
            change = f"the run's history has grown to {format_bytes(history_bytes)}, and needs room for {growth} more"
            hold = self._ask(change, history_bytes)
        else:
            hold = None
        if hold != ledger.hold:
            ledger.hold = hold

    def _compare_decisions(self, accepted: Accepted, current: Roster) -> None:
        ledger = self._node.ledger
        decisions = [decision for decision in current.signed if decision.id.hex() in accepted.decisions]
        earlier = Roster.initial(ledger.genesis, ledger.run_id).insert(decisions)
        self._change = self._describe_change(earlier, current)
        growth_bytes = max(compute_growth_bytes(earlier), compute_growth_bytes(current))
        self._max_history_bytes = accepted.history_bytes + growth_bytes
        # The admin may have removed a sealer that padded the history. Any other manifest will be offered again.
        self._offered_bytes = 0
        self._checked = (current, accepted)
        # A guest keeps its limit until it has agreed to be an aggregator.
        self._limit_traffic(earlier, is_sealer=self._node.id in (earlier if self._change else current).sealers)

    def _limit_traffic(self, accepted: Roster, *, is_sealer: bool) -> None:
        """Keep a volunteer to the accepted costs. Those of other nodes depend on how many take part."""
        basis = (accepted.settings, accepted.sealers, is_sealer)
        if basis == self._limit_basis:  # Most decisions only admit guests, and an estimate takes time.
            return
        self._limit_basis = basis
        is_volunteer = accepted.genesis.is_public and not is_sealer
        limit_bytes = self._estimate_costs(accepted).monthly_limit_bytes if is_volunteer else 0
        if self._meter.announce(limit_bytes) and limit_bytes:
            text = f"this node now rests after {format_bytes(limit_bytes)} of traffic in a month"
            hint = "To choose another limit, start it with --monthly-gb."
            self._node.events.emit(Notice.info(Code.LIMITS_ACTIVE, text, hint=hint, limits=[text]))

    def _describe_change(self, accepted: Roster, current: Roster) -> str:
        """Say what the admin has done that needs consent. Return "" if nothing does."""
        node = self._node
        if accepted.settings == current.settings and accepted.sealers == current.sealers:
            return ""
        is_stranger = current.genesis.is_public and node.context.proof is None
        if is_stranger and node.id in current.sealers - accepted.sealers:
            return "the admin has named this node as an aggregator, which can need many times the traffic of a guest"
        if excess := self._estimate_costs(current).describe_excess(self._estimate_costs(accepted)):
            return f"the admin has changed the run, which raises {excess}"
        return ""

    def _ask(self, change: str, history_bytes: int, alternative: str = "") -> Notice:
        """Return the reason for a hold. `history_bytes` is what `accept_costs` gets if the user agrees."""
        command = f"spikemesh resume {quote_path(self._folder.path.absolute())} --accept-costs"
        return Notice.warning(
            Code.PAUSED_FOR_CONSENT,
            f"training and downloads are paused, because {change}",
            hint=f"To agree, run `{command}`.{alternative}",
            change=change,
            history_bytes=history_bytes,
        )
