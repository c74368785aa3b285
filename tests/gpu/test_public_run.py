"""A short public run of real nodes on the card."""

from __future__ import annotations

import pytest

from testbed.volunteers.card_run import open_run

pytestmark = pytest.mark.long

OVERRIDES = {"outer.round_s": 8, "train.warmup_steps": 32}


def test_two_guests_train_one_model_and_free_the_card_in_a_pause() -> None:
    with open_run("public", "dense-25m", OVERRIDES, num_guests=2, corpus_bytes=10_000_000) as run:
        first_loss_bpb = run.measure_loss()
        run.start()
        run.set_paused(False)

        def has_credit() -> bool:
            return all(run.statistics[guest.name].num_own_tokens for guest in run.guests)

        run.wait_until("both guests have credit", has_credit)

        def is_card_free() -> bool:
            return all(peaks.current_card_bytes < peaks.card_bytes / 10 for peaks in map(run.read_peaks, run.guests))

        run.set_paused(True)
        run.wait_until("the guests have freed the card", is_card_free)
        goal = run.count_aggregates() + 1 + run.aggregator.folder.read_genesis().num_fragments
        run.set_paused(False)
        run.wait_until("they have trained for another round", lambda: run.count_aggregates() >= goal)

        assert len(run.finish()) == 1
        assert run.measure_loss() < 0.9 * first_loss_bpb
        assert all(run.read_peaks(node).card_bytes for node in run.nodes), "a node has fallen back to the CPU"
