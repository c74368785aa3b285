"""What a node says of itself while it runs: once when something goes wrong, once a minute how it gets on."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from spikemesh.cli.render.node import CLEAR, StatusLine
from spikemesh.node import Events, VolunteerStatistics
from spikemesh.run.monitor.alerts import LOOKS_PER_LINE, Fading, NearlyFull, News, SignedTwice, Uncounting, Underway
from spikemesh.run.monitor.relay import PERIOD_S, RelayWatch
from spikemesh.sim import VirtualClock, run_virtually

PLENTY, NOWHERE = 10**12, Path("nowhere")


def node(*, spike_rate: float = 0.2, **changes: object) -> Any:
    """Statistics of a node that trains, as far as news are made of them."""
    volunteer = VolunteerStatistics(
        state="training",
        round=11,
        num_rounds=60,
        num_tokens=1000,
        tokens_per_s=512.0,
        progress=0.2,
        loss=2.1311,
        merged_loss=2.054,
        left_s=720.0,
        spike_rate=spike_rate,
    )
    traffic = {"leaves_s": None, "num_peers": 3, "num_contributions": 120, "sent_bytes": 2e6, "received_bytes": 1e6}
    return SimpleNamespace(**{"volunteer": volunteer, "own_hidden": (), "equivocating": (), **traffic, **changes})


def test_what_goes_wrong_is_told_once_and_again_when_it_comes_back() -> None:
    well, news = node(), News(NOWHERE)
    wrong = node(spike_rate=0.001, own_hidden=("3: you took it back",), equivocating=("ab",))
    told = [[type(event) for event in news.look(*look)] for look in ((well, PLENTY), (wrong, 10), (wrong, 10))]
    assert told == [[], [Uncounting, SignedTwice, Fading, NearlyFull], []]
    assert not [*news.look(well, PLENTY)] and len([*news.look(wrong, 10)]) == 4


def test_once_a_minute_it_says_how_it_gets_on() -> None:
    news = News(NOWHERE)
    told = [event for _ in range(3 * LOOKS_PER_LINE) for event in news.look(node(), PLENTY)]
    assert [type(event) for event in told] == [Underway] * 3
    said = "round 12 of 60, 12 min left, loss 2.131 (merged 2.054), 512 tokens/s, 3 peers, 120 contributions, "
    assert str(told[0]).startswith(said)


def test_the_line_fits_the_terminal_and_stays_under_all_else() -> None:
    seen = list[str]()
    line = StatusLine(seen.append, lambda: 20)
    line.show(("round 12 of 60", "much too long for this", "3 p"))
    line.print("hello")
    line.show(())
    assert seen == [f"{CLEAR}round 12 of 60, 3 p", f"{CLEAR}hello\nround 12 of 60, 3 p", CLEAR]


def test_a_relay_that_goes_and_comes_back_is_told_once_each() -> None:
    async def story() -> None:
        clock, told, is_there = VirtualClock(), list[str](), False

        async def is_relayed(*, timeout_s: float) -> bool:
            return is_there

        events = Events(clock, lambda event: told.append(str(event)))
        watch = RelayWatch("http://relay/", is_relayed, clock, events)
        watching = asyncio.ensure_future(watch.run())
        await clock.sleep(4 * PERIOD_S)
        assert len(told) == 1 and "the relay http://relay/ does not answer" in told[0] and watch.gone
        is_there = True
        await clock.sleep(4 * PERIOD_S)
        assert told[1:] == ["the relay http://relay/ is back"] and not watch.gone
        watching.cancel()

    run_virtually(story())


def test_how_long_it_stays_is_on_the_line() -> None:
    assert "12 min left, leaves in 90 min, loss" in str(Underway.of(node(leaves_s=5400.0)))
