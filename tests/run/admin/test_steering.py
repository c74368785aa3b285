"""Changes of settings combine, keep their places on the curve, and lead to the right advice after a spike."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from spikemesh.errors import ModerationError
from spikemesh.run.admin.steering import find_rollback_target
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.run.monitor.divergence import find_divergence
from spikemesh.run.monitor.public_statistics import AggregatorStatistics
from spikemesh.run.monitor.statistics import SettingsChange, ValidationPoint
from spikemesh.swarm.crdt import Settings
from spikemesh.swarm.crdt.guest_list import Door
from spikemesh.swarm.crdt.moderation import Steer, decide
from spikemesh.swarm.roles.admin import make_draft
from spikemesh.swarm.store import get_blob_path
from tests.run.moderated import add_update, create_tiny_run, make_noise
from tests.swarm.crdt.test_budget import INITIAL

VALUES = {"budget_tokens": 5, "learning_rate": 0.5, "round_s": 7.0, "round_tokens": 3, "dataset": b"files"}


@given(st.permutations(list(VALUES)))
def test_rival_decisions_about_different_settings_all_apply(names: list[str]) -> None:
    records = INITIAL
    for name in names:
        rival = decide(INITIAL, Steer(Settings(**{name: VALUES[name]}))).decision
        records = records.with_decisions([rival])
    assert records.roster.settings == Settings(**VALUES, door=Door(), apply_at="")
    assert records.roster.max_round_tokens == INITIAL.roster.max_round_tokens


@pytest.mark.parametrize(
    "changes", [Settings(), Settings(budget_tokens=1000), Settings(round_tokens=161), Settings(dataset=bytes(2 << 20))]
)
def test_useless_or_harmful_change_is_refused(changes: Settings) -> None:
    with pytest.raises(ModerationError):
        make_draft(INITIAL, Steer(changes), None)


def make_curve(losses: list[float]) -> list[ValidationPoint]:
    numbered = enumerate(losses, 1)
    return [ValidationPoint(num_tokens=100 * n, bits_per_byte=loss, digest="", signer="") for n, loss in numbered]


@pytest.mark.parametrize(
    ("losses", "change", "advice"),
    [
        ([3.0, 2.0, 2.05], None, None),
        ([3.0, 2.0, 2.01, 2.08, 4.0], None, (300, 0.1)),
        ([3.0, 2.0, 4.0], {"old_learning_rate": 0.02}, (250, 0.02)),
        ([3.0, 2.0, 4.0], {"old_learning_rate": 0.9}, (200, None)),
        ([3.0, 2.0, 1.9, 4.0], {"old_learning_rate": 0.9}, (300, 0.1)),
        ([3.0, 2.0, 4.0], {"has_new_dataset": True}, None),
    ],
)
def test_advice_after_a_spike(losses: list[float], change: dict | None, advice: tuple | None) -> None:
    """The points are 100 tokens apart, and the change lies between the second and the third."""
    curve = make_curve(losses)
    changes = [] if change is None else [SettingsChange(number=1, num_tokens=250, text="", **change)]
    fields = {"aggregator": None, "num_tokens": 999, "num_banned_tokens": 0}
    notice = find_divergence(SimpleNamespace(validation_curve=curve, changes=changes, learning_rate=0.3, **fields))
    assert advice == (notice and (notice.fields["to_tokens"], notice.fields["learning_rate"]))


@pytest.mark.parametrize("has_new_dataset", [False, True])
def test_advice_names_a_new_dataset_as_a_harmless_cause(has_new_dataset: bool) -> None:
    curve = make_curve([1.3, 1.8, 2.1])
    changes = [SettingsChange(number=1, num_tokens=100, text="", has_new_dataset=has_new_dataset)]
    fields = {"learning_rate": 0.3, "num_tokens": 300, "num_banned_tokens": 0}
    notice = find_divergence(SimpleNamespace(validation_curve=curve, changes=changes, **fields))
    assert ("new dataset" in notice.text) == ("training loss" in notice.hint) == has_new_dataset


@pytest.mark.parametrize(("reason", "is_advised"), [("low reputation", True), ("scaled down", True), ("copy", False)])
def test_advice_if_screening_has_prevented_the_spike(reason: str, is_advised: bool) -> None:
    stats = SimpleNamespace(
        validation_curve=[],
        changes=[SettingsChange(number=1, num_tokens=250, text="", old_learning_rate=0.02)],
        learning_rate=2.0,
        aggregator=AggregatorStatistics(
            num_recent=20, num_recent_tokens=2000, num_recent_used_tokens=200, main_reason=reason
        ),
        num_tokens=300,
        num_banned_tokens=0,
    )
    advice = str(find_divergence(stats))
    assert ("--lr 0.02" in advice and "--to-tokens 250" in advice) == is_advised


@pytest.mark.long
def test_rollback_to_tokens_keeps_the_settings_and_moves_their_mark(tmp_path: Path, text: Path) -> None:
    run = create_tiny_run(tmp_path / "admin", text)
    folder = RunFolder(run.path)
    digests = []
    for seed in range(4):
        add_update(folder, 1, make_noise(folder, 1e-4, seed), num_tokens=100)
        digests.append(read_merged_weights(run.path).digest)
    for invalid in ({"lr": float("nan")}, {"lr": 0}, {"round_s": 1e9}, {}):
        with pytest.raises(ValueError, match=r"got|at least one"):
            run.steer(**invalid)
    assert "higher rate" in run.steer(lr=7, dry_run=True).risks
    assert not run.steer(lr=0.001).risks
    assert run.settings().changes[0].num_tokens == 400

    run.rollback(to_tokens=250)
    assert read_merged_weights(run.path).digest == digests[1]
    assert run.settings().changes[0].num_tokens == 200 and run.settings().learning_rate == 0.001

    # The only restore point has the updates that were rolled back, so it is no substitute for a deleted delta.
    assert run.restore_points()
    rollback_id = read_merged_weights(run.path).records.manifest.body.rollback_id
    newest = add_update(folder, 2, make_noise(folder, 1e-4, 9), num_tokens=500, rollback_id=rollback_id)
    run.sync()
    get_blob_path(run.path / "blobs", newest.body.delta_hash).unlink()
    with pytest.raises(ModerationError, match="neither the deltas nor a restore point"):
        find_rollback_target(folder, 450)
