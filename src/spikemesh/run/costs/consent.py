"""Keep the admin's decisions from raising a node's costs beyond the limit that its user has seen.

The node's folder lists the decisions whose costs the user has accepted. A node compares two estimates with the same
options and hardware: one for those decisions, and one for all. A change that the user makes thus never needs consent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from spikemesh.notices import Code, Notice
from spikemesh.run.backups import read_with_backup, write_with_backup
from spikemesh.run.costs.usage import Costs
from spikemesh.run.folder import ACCEPTED, RunFolder
from spikemesh.swarm.crdt import Roster
from spikemesh.swarm.node import Node
from spikemesh.utils.units import quote_path

POLL_S = 1.0


def accept_costs(folder: RunFolder, roster: Roster) -> None:
    """Note that the user of the node in `folder` accepts the costs of these decisions."""
    lines = [f"{decision_id.hex()}\n" for decision_id in sorted(roster.decisions)]
    write_with_backup(folder.path / ACCEPTED, "".join(lines).encode())


class Consent:
    """Puts a node on hold while the run would cost more than its user has accepted.

    Args:
        estimate_costs: Returns this node's costs under a set of decisions.
    """

    def __init__(self, node: Node, folder: RunFolder, estimate_costs: Callable[[Roster], Costs]) -> None:
        self._node = node
        self._folder = folder
        self._estimate_costs = estimate_costs
        self._checked: tuple[Roster, bytes] | None = None

    async def run(self) -> None:
        """Follow the decisions and the user's answer until canceled. The admin has accepted them by signing."""
        if self._node.admin is not None:
            return
        self._node.admission.switch_listeners.append(lambda _old, _new: self._check())
        while True:
            self._check()
            await asyncio.sleep(POLL_S)

    def _check(self) -> None:
        ledger = self._node.ledger
        roster = ledger.roster
        saved = read_with_backup(self._folder.path / ACCEPTED) or b""
        if self._checked == (roster, saved):
            return
        self._checked = (roster, saved)
        accepted_ids = set(saved.decode(errors="replace").split())
        decisions = [decision for decision in roster.signed if decision.id.hex() in accepted_ids]
        accepted = Roster.initial(ledger.genesis, ledger.run_id).insert(decisions)
        ledger.hold = self._find_objection(accepted, roster)

    def _find_objection(self, accepted: Roster, current: Roster) -> Notice | None:
        node = self._node
        if accepted.settings == current.settings and accepted.sealers == current.sealers:
            return None
        is_stranger = current.genesis.is_public and node.context.proof is None
        if is_stranger and node.id in current.sealers - accepted.sealers:
            change = "named this node as an aggregator, which can need many times the traffic of a guest"
        elif excess := self._estimate_costs(current).describe_excess(self._estimate_costs(accepted)):
            change = f"changed the run, which raises {excess}"
        else:
            return None
        command = f"spikemesh resume {quote_path(self._folder.path.absolute())} --accept-costs"
        return Notice.warning(
            Code.PAUSED_FOR_CONSENT,
            f"training and downloads are paused, because the admin has {change}",
            hint=f"To agree, run `{command}`. The node also resumes if the admin takes the change back.",
            change=change,
        )
