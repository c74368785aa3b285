"""A worker pauses while its training can only do harm, and resumes once the admin has acted."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import spikemesh
from spikemesh.diloco.rounds import harm
from spikemesh.diloco.rounds.harm import NUM_SILENT_STEPS, HarmCheck
from spikemesh.errors import SpikemeshError
from spikemesh.notices import Code, Notice
from spikemesh.swarm.crdt import Roster, Settings
from spikemesh.swarm.crdt.moderation import Steer, decide
from spikemesh.swarm.ledger.pins import SumCheck, WrongSum
from testbed import hang
from tests.swarm.crdt.test_budget import INITIAL

SILENT = [Notice.warning(Code.NEURONS_SILENT, "silent")]


def make_ledger(losses: list[float], changes: Settings | None = None) -> SimpleNamespace:
    """Return the ledger of a private run, or of a public one with these changes."""
    roster = Roster.initial(replace(INITIAL.roster.genesis, is_public=False), bytes(32))
    if changes is not None:
        roster = INITIAL.with_decisions([decide(INITIAL, Steer(changes)).decision]).roster
    curve = [SimpleNamespace(num_tokens=100 * n, loss_nats=loss) for n, loss in enumerate(losses, 1)]
    return SimpleNamespace(
        records=SimpleNamespace(curve=curve), roster=roster, manifest=INITIAL.manifest, sum_check=SumCheck()
    )


def find_cause(check: HarmCheck) -> Code | None:
    reason = check.get_pause_reason()
    return None if reason is None else reason.fields["cause"]


@pytest.mark.parametrize(
    ("losses", "training_loss", "changes", "pauses"),
    [
        ([3, 2, 4, 5, 5], 5, None, True),
        ([3, 2, 4, 5], 5, None, False),
        ([3, 2, 5, 4, 3], 3, None, False),
        ([3, 2, 2.01, 2.02, 2.03], 2.1, None, False),
        ([3, 2, 4, 5, 5], 0.1, None, False),
        ([3, 2, *[5] * 9], 5, Settings(dataset=b"other"), False),
    ],
    ids=["diverged", "spike", "recovering", "plateau", "overfitting", "new dataset"],
)
def test_only_a_lasting_rise_pauses(losses: list[float], training_loss: float, changes: Settings, pauses: bool) -> None:
    for has_similar_data in (True, False):
        check = HarmCheck(make_ledger(losses, changes), has_similar_data=has_similar_data)
        check.record_step(training_loss, [])
        assert find_cause(check) == (Code.TRAINING_DIVERGES if pauses and has_similar_data else None)


def test_aggregators_get_time_to_brake() -> None:
    for num_points in (5, 6):
        ledger = make_ledger([2] + [5] * num_points)
        ledger.roster = INITIAL.roster
        check = HarmCheck(ledger, has_similar_data=True)
        check.record_step(5, [])
        assert (find_cause(check) is not None) == (num_points == 6)


def test_new_rate_gets_points_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    change = SimpleNamespace(num_tokens=500, old_learning_rate=0.1, has_new_dataset=False)
    monkeypatch.setattr(harm, "list_changes", lambda _: [change])
    for num_points in range(4):
        check = HarmCheck(make_ledger([3, 2, 4, 5, 5] + [5] * num_points), has_similar_data=True)
        check.record_step(5, [])
        assert (find_cause(check) is not None) == (num_points == 3)


def test_neurons_must_stay_silent() -> None:
    check = HarmCheck(make_ledger([]), has_similar_data=True)
    for problems in [*[SILENT] * (NUM_SILENT_STEPS - 1), [], *[SILENT] * (NUM_SILENT_STEPS - 1)]:
        check.record_step(1, problems)
        assert find_cause(check) is None
    check.record_step(1, SILENT)
    assert find_cause(check) is Code.NEURONS_SILENT


def test_forged_model_is_not_trained() -> None:
    ledger = make_ledger([])
    ledger.sum_check = SumCheck(wrong=WrongSum(bytes(32), INITIAL.manifest.rank))
    assert find_cause(HarmCheck(ledger, has_similar_data=False)) is Code.WRONG_SUM


@pytest.mark.long
def test_real_worker_waits_for_the_admin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(harm, "NUM_SILENT_STEPS", 3)
    monkeypatch.setattr("spikemesh.models.spiking.family.MIN_SPIKE_RATE", 2.0)
    run = spikemesh.create(tmp_path / "run", preset="tiny", tokens=10**6)
    with spikemesh.join(run, bind="127.0.0.1:0", threads=1) as node:

        def is_paused_after(num_steps: int) -> bool:
            stats = node.statistics()
            worker = None if stats is None else stats.worker
            reason = None if worker is None else worker.pause_reason
            return reason is not None and reason.code is Code.PAUSED_FOR_HARM and worker.step == num_steps

        hang.wait_until(lambda: is_paused_after(3), node.statistics)
        monkeypatch.setattr("spikemesh.run.node_thread.RESUME_S", 0.0)
        with pytest.raises(SpikemeshError, match="neurons"):
            node.wait(hang.HANG_S)
        node.steer(lr=1e-4)
        hang.wait_until(lambda: is_paused_after(6), node.statistics)
