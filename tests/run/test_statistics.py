"""What a node says of itself, of others, and of the text that it trains on."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from spikemesh.crdt import RecordSet
from spikemesh.node import TextStatistics
from spikemesh.node.statistics import MAX_LOSSES, Loss
from spikemesh.run.monitor.statistics import Totals, own_hidden, statistics_of
from spikemesh.sim.fixtures import GENESIS, contribution, make_delta, peer_id, retraction
from spikemesh.train import batch
from tests.node.world import World, in_world, publish


def test_each_own_contribution_that_does_not_count_has_its_reason() -> None:
    made = [contribution(1, seq)[0] for seq in range(1, 6)]
    records = RecordSet(frozenset((GENESIS.founder,))).insert(
        [
            *made,
            contribution(1, 2, delta=make_delta(99))[0],
            retraction(1, 6, made[2]),
            retraction(0, 1, made[3]),
            retraction(2, 1, made[4]),  # a stranger's, which takes back nothing
        ]
    )
    reasons = list(own_hidden(records, peer_id(1)))
    assert [reason.partition(":")[0] for reason in reasons] == ["2", "3", "4"]
    assert "used twice" in reasons[0] and "you took it back" in reasons[1] and "founder" in reasons[2]
    twice = records.insert([retraction(1, 7, made[0]), retraction(1, 7, made[1])])
    assert len(list(own_hidden(twice, peer_id(1)))) == 5


def test_who_else_is_there_and_how_far_behind(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        here = await world.start(1)
        there = await world.start(2, here)
        await publish(there, *contribution(2, 1))
        await world.until_equal(here, there)
        await world.clock.sleep(10.0)
        (peer,) = statistics_of(here, Totals(), None).peers
        assert (peer.id, peer.answers, peer.behind) == (there.id.hex(), True, 0) and peer.silent_s < 10.0
        await world.stop(2)
        for number in range(1, 4):
            await publish(here, *contribution(1, number))
        await world.clock.sleep(3600.0)
        told = statistics_of(here, Totals(), None)
        (peer,) = told.peers
        assert (peer.answers, peer.behind) == (False, 3) and peer.silent_s > 3600.0
        assert [(author.id, author.num_contributions) for author in told.authors] == [
            (here.id.hex(), 3),
            (there.id.hex(), 1),
        ]

    in_world(tmp_path, story)


def test_how_much_of_a_text_was_read_is_what_its_batches_cover() -> None:
    """As far as chance tells, over two starts, and after the text grew."""
    text, seen = np.zeros(200_000, np.uint8), np.zeros(200_000, bool)
    told = TextStatistics(data="/x", share="1/1", num_bytes=len(text))
    for steps in (range(50), range(50, 150)):
        for step in steps:
            rng = np.random.default_rng([0, step])
            for start in rng.integers(0, len(text) - 64, size=16):
                seen[start : start + 65] = True
        told = told.read(len(steps), len(steps) * 16 * 64, ())
    assert batch(text, seed=0, step=0, batch_size=16, num_tokens=64).shape == (16, 65)
    assert told.num_steps == 150 and told.covered == pytest.approx(seen.mean(), abs=0.02)
    assert told.grown(400_000).covered == pytest.approx(told.covered / 2)


def test_the_curve_of_a_long_run_stays_short_and_keeps_its_ends() -> None:
    told = TextStatistics(data="", share="1/1", num_bytes=1)
    for number in range(5000):
        told = told.read(0, 0, (Loss(number, float(number)),))
    numbers = [one.num_contributions for one in told.losses]
    assert len(numbers) == MAX_LOSSES and (numbers[0], numbers[-1]) == (0, 4999)
    assert max(np.diff(numbers)) < 5000 / MAX_LOSSES * 4
