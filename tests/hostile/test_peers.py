"""Whom a node knows, and where: liars can neither part those who know each other nor keep anybody out."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from spikemesh.node import peers
from spikemesh.sim.fixtures import contribution, identity
from spikemesh.transport import PeerAddress
from tests.hostile.moves import LIAR, misdirect, still_equal, surround
from tests.node.test_peers import table
from tests.node.world import World, in_world, publish

ID = (1).to_bytes(32, "big")
THERE, ELSEWHERE, NOWHERE = (PeerAddress(id=ID, addresses=(f"127.0.0.1:{port}",)) for port in (1, 2, 3))


@pytest.mark.parametrize("cut", [False, True])
def test_lies_about_others_part_nobody(tmp_path: Path, cut: bool) -> None:
    """Two hear them from one whom they greet again and again, also while they cannot reach each other."""

    def link(sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        return None if cut and {sender, receiver} == {identity(1).id, identity(2).id} else 0.01

    async def story(world: World) -> None:
        nonlocal cut
        is_cut, cut = cut, False
        first = await world.start(1)
        second = await world.start(2, first)
        await world.start(LIAR, first, second, prepare=misdirect)
        cut = is_cut
        await world.clock.sleep(300)
        cut = False
        await world.stop(LIAR)
        await still_equal(world, first, second)

    in_world(tmp_path, story, link=link)


def test_who_fell_silent_is_looked_for_where_it_was_and_where_others_say() -> None:
    known, _ = table(1, 0)
    known.learn(THERE)
    known.succeeded(ID)
    known.learn(NOWHERE, hearsay=True)
    assert known.addresses() == (THERE,)
    known.failed(ID)
    for heard in (NOWHERE, ELSEWHERE):
        known.learn(heard, hearsay=True)
        assert known.addresses() == (PeerAddress(id=ID, addresses=THERE.addresses + heard.addresses),)
    known.learn(ELSEWHERE)
    assert known.addresses() == (ELSEWHERE,)


def test_free_keys_around_a_node_keep_nobody_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither one who comes back, nor a newcomer."""
    monkeypatch.setattr(peers, "MAX_PEERS", 16)

    async def story(world: World) -> None:
        first = await world.start(1)
        second = await world.start(2, first)
        await publish(second, *contribution(2, 1))
        await world.until_equal(first, second)
        await world.stop(2)
        await world.clock.sleep(30)
        await surround(world, first, 20)
        assert first.peers.num_alive() >= 15
        for number in (2, 3):
            node = await world.start(number, first)
            await publish(node, *contribution(number, 2))
            await world.until_equal(first, node)

    in_world(tmp_path, story)
