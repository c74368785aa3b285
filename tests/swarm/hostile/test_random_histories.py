"""Real nodes keep the invariants of docs/design/membership.md in random mixes of moderation, attacks and faults."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from spikemesh.errors import ModerationError
from testbed.simulator.history import InvariantViolation
from testbed.simulator.membership.script import run_random_history
from tests.thorough import IS_THOROUGH

SITUATIONS = {
    *("AddInvite", "AddSealer", "RemoveSealer", "BanKey", "BanInvite", "Retract", "Rollback", "restore"),
    *("absent admin", "stale admin", "stale sealer", "rival reset", "race", "return to the tail", "late reset"),
    *("dishonest seal", "reported sum", "seal by a removed sealer", "seal by a non-sealer"),
    *("waiting branch", "branch averaged", "sealed branch averaged", "fork"),
    *("equivocation", "aggregate", "aggregate within a round", "outsider", "withheld delta", "withholding node"),
    *("gossip", "bucket", "mixed", "crash", "partition", "pause", "pruning", "snapshot", "full pages"),
}

SEEDS = range(1000 if IS_THOROUGH else 100)
"""The first hundred histories expose each of the broken rules below."""
BROKEN_RULES: dict[str, tuple[str, Callable[..., Any]]] = {
    "anyone may publish": ("crdt.roster.Roster.is_member", lambda *_: True),
    "a ban exempts nothing": ("crdt.roster.Roster.exempts", lambda *_: False),
    "anyone may seal": (
        "crdt.roster.Roster.find_flaw",
        lambda self, body: None if body.reset in self.resets else "unknown",
    ),
    "a removed sealer may seal": ("crdt.roster.Roster.is_void", lambda *_: False),
    "a removed update may return": ("crdt.manifest.Manifest.leaves_room_for", lambda *_: True),
    "a part of a round may be removed": ("crdt.rounds._share_round", lambda *_: False),
    "a restore ends no report": ("ledger.pins.SumCheck.find_wrong", lambda self, *_: self.wrong),
    "no sum is checked": ("ledger.pins._recompute", lambda *_: None),
    "a reset may have a wrong sum": ("roles.admin.check_reset", lambda *_, **__: None),
    "no sealer reseals": ("roles.late_reset._draft_manifest", lambda *_: None),
    "no sealer seals unasked": ("roles.sealer.is_seal_due", lambda _: False),
    "the archive is empty": ("ledger.archive._find_start", lambda manifest, _: len(manifest.history)),
    "the archive has no limit": ("ledger.archive._find_start", lambda *_: 0),
    "the index finds nothing": ("codec.pages.PageIndex.find", lambda *_: []),
}
"""Functions in `spikemesh.swarm`, and what to replace them with. The model in tests/swarm/crdt breaks the others."""

LATE_SEEDS = {"no sealer reseals": 32, "a reset may have a wrong sum": 62}
"""The first history that exposes a rule, if it comes late. Trying it first saves time, and does nothing else."""


@pytest.mark.long
def test_no_history_breaks_an_invariant(caplog: pytest.LogCaptureFixture) -> None:
    events = Counter[str]()
    for seed in SEEDS:
        events.update(run_random_history(seed).events)
    assert events.keys() >= SITUATIONS
    assert not caplog.records  # A request handler that raised would have logged an error.


@pytest.mark.long
@pytest.mark.parametrize("rule", BROKEN_RULES)
def test_some_history_fails_if_a_rule_is_broken(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    target, broken = BROKEN_RULES[rule]
    monkeypatch.setattr(f"spikemesh.swarm.{target}", broken)
    first = LATE_SEEDS.get(rule, 0)
    with pytest.raises(InvariantViolation):
        for seed in (*SEEDS[first:], *SEEDS[:first]):
            # A broken rule may make a node refuse to sign its own manifest, before any invariant is checked.
            with contextlib.suppress(ModerationError):
                run_random_history(seed)


@pytest.mark.long
def test_history_depends_only_on_its_seed() -> None:
    assert run_random_history(1) == run_random_history(1)
