"""One author who signs well and lies: no record of it ends a node, and honest nodes stay equal."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from itertools import count, permutations, product
from pathlib import Path

import msgspec
import pytest

from spikemesh.codec import TensorFile
from spikemesh.coordinates import start_shapes
from spikemesh.crdt import Record
from spikemesh.errors import InvalidData
from spikemesh.node import Events, SystemClock
from spikemesh.node.events import Event, Trouble
from spikemesh.node.ledger import SAVE_EVERY
from spikemesh.node.peers import PUT_OFF_S
from spikemesh.run.bootstrap import find_start
from spikemesh.sim.fixtures import GENESIS, contribution, retraction
from spikemesh.store import Store
from tests.hostile.moves import LIAR, START, delivering_after, naming, send, still_equal
from tests.node.world import World, digests, in_world, publish


def test_whatever_blob_and_length_a_record_names_only_its_bytes_decide(tmp_path: Path) -> None:
    """Every blob in the store under every length, told by a peer who holds them too."""

    async def story(world: World) -> None:
        first = await world.start(1)
        second = await world.start(2, first)
        deltas = [contribution(1, 1), contribution(2, 1)]
        for node, (record, delta) in zip((first, second), deltas, strict=True):
            await publish(node, record, delta)
            node.ledger.store.blobs.put(START)
        await world.until_equal(first, second)
        blobs = [START, *(delta for _, delta in deltas)]
        lengths = {1, *map(len, blobs)}
        numbers = count(1)
        records, num_true = [], 0
        for blob, length in product(blobs, lengths):
            records.append(naming(blob, next(numbers), length))
            num_true += len(blob) == length and blob is not START
        for node, source in ((first, second), (second, first)):
            await node.admission.admit([record.wire for record in records], source.transport.address)
            assert len(node.ledger.replica.records.visible) == 2 + num_true
        await still_equal(world, first, second)
        await world.stop(1)
        again = await world.start(1, second)
        await still_equal(world, again, second)

    in_world(tmp_path, story)


@pytest.mark.parametrize("order", [*permutations(range(4))])
def test_what_hides_a_false_record_never_brings_it_back(tmp_path: Path, order: tuple[int, ...]) -> None:
    """A contribution that names no delta, retracted before it comes, and a second retraction under that number. Two
    nodes hear of them in different orders."""

    async def story(world: World) -> None:
        first = await world.start(1)
        second = await world.start(2, first)
        value, delta = contribution(LIAR, 1)
        await publish(first, value, delta)
        await world.until_equal(first, second)
        hidden = naming(b"nobody has this", 3)
        told = [hidden, retraction(LIAR, 2, value, hidden), retraction(LIAR, 2, hidden), naming(START, 1)]
        for node in (first, second):
            node.ledger.store.blobs.put(START)
        for number in order:
            await second.admission.admit([told[number].wire], first.transport.address)
        await first.admission.admit([record.wire for record in told], second.transport.address)
        await still_equal(world, first, second)
        assert {body.author for body in first.ledger.replica.records.visible.values()} == {first.id}

    in_world(tmp_path, story)


def test_what_is_hidden_while_deltas_are_fetched_ends_no_node(tmp_path: Path) -> None:
    """Two messages: between them the retraction that hid a false record is signed again."""

    async def story(world: World) -> None:
        first = await world.start(1)
        second = await world.start(2, first)
        first.ledger.store.blobs.put(START)
        hidden, (true, delta) = naming(START, 1), contribution(LIAR, 3)
        liar = await world.start(LIAR, first, prepare=delivering_after(3))
        liar.ledger.store.blobs.put(delta)
        for told in ([retraction(LIAR, 2, hidden)], [hidden, true], [retraction(LIAR, 2, hidden, true)]):
            await send(liar, first, *told)
            await world.clock.sleep(0.5)
        await world.clock.sleep(10)
        await world.stop(LIAR)
        await still_equal(world, first, second)

    in_world(tmp_path, story)


def test_a_full_sum_is_said_and_ends_nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: list[Event] = []

    async def story(world: World) -> None:
        first = await world.start(1)
        second = await world.start(2, first)
        second.events.tell = told.append  # type: ignore[method-assign]
        for seq in (1, 2):
            await publish(first, *contribution(1, seq))
        await world.until_equal(first, second)
        before = digests(second)
        monkeypatch.setattr("spikemesh.crdt.replica.MAX_CONTRIBUTIONS", 2)
        record, delta = contribution(LIAR, 1)
        first.ledger.store.blobs.put(delta)
        await second.admission.admit([record.wire], first.transport.address)
        assert digests(second) == before
        assert any(isinstance(event, Trouble) and "new run" in event.why for event in told)
        monkeypatch.undo()
        await still_equal(world, first, second)

    in_world(tmp_path, story)


@pytest.mark.parametrize("descending", [False, True])
def test_of_many_records_under_one_number_two_are_on_the_disk(tmp_path: Path, descending: bool) -> None:
    """The two with the lowest ids prove it: where they come last, each takes the place of another."""

    async def story(world: World) -> None:
        node = await world.start(1)
        delta = contribution(LIAR, 1)[1]
        node.ledger.store.blobs.put(delta)
        signed: list[Record] = [contribution(LIAR, 1, delta=delta, weight=weight)[0] for weight in range(1, 40)]
        for record in sorted(signed, key=lambda record: record.id, reverse=descending):
            await node.admission.admit([record.wire], node.transport.address)
        assert len(node.ledger.replica.records) == 2
        assert len(list(node.ledger.store.records())) <= 2 + SAVE_EVERY
        await world.stop(1)
        node = await world.start(1)
        node.ledger.save()
        assert {row.id for row in node.ledger.store.records()} == {record.id for record in node.ledger.replica.records}
        assert len(node.ledger.replica.records) == 2

    in_world(tmp_path, story)


def test_a_start_of_another_size_than_its_tensors_is_not_fetched(tmp_path: Path) -> None:
    expected = TensorFile.of(start_shapes(GENESIS.tensors)).num_bytes
    lie = msgspec.structs.replace(GENESIS, init_bytes=3 << 30)
    says = rf"{3 << 30} bytes.* {expected}\. Nothing was fetched"
    with Store.open(tmp_path) as store, pytest.raises(InvalidData, match=says):
        asyncio.run(find_start(store, None, [], lie, None, Events(SystemClock())))  # type: ignore[arg-type]


def test_who_brings_junk_is_put_off(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        node = await world.start(1)
        liar = await world.start(LIAR, node)
        record, delta = contribution(LIAR, 1)
        liar.ledger.store.blobs.put(delta)
        for number in range(20):
            await send(liar, node, replace(record, wire=bytes([number]) * 100))
            await world.clock.sleep(0.1)
        assert node.admission.num_refused == 1
        await send(liar, node, record)
        await world.clock.sleep(0.1)
        assert not node.ledger.replica.records
        await world.clock.sleep(PUT_OFF_S)
        await send(liar, node, record)
        await world.clock.sleep(0.1)
        assert node.ledger.replica.records.last(liar.id) == 1

    in_world(tmp_path, story)
