"""The course of a history: start a run, take random steps, end all faults, and check the result."""

from __future__ import annotations

import contextlib
import random
import tempfile
from collections import Counter
from pathlib import Path

from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.crdt.moderation import Action, AddSealer, BanKey, Retract, Rollback
from testbed.simulator.clock import run_in_virtual_time
from testbed.simulator.cluster import get_digests
from testbed.simulator.fixtures import GENESIS, peer_id
from testbed.simulator.going_back.world import ADMIN, FIRST_GUEST, ROUND_S, Disk, World
from testbed.simulator.guests import PUBLIC_GENESIS
from testbed.simulator.history import InvariantViolation, expect
from testbed.simulator.tokens import check_sum

NUM_STEPS = 10
HEALING_S = 900.0

SEALER = 1
MEMBER = 2
GUESTS = (FIRST_GUEST, FIRST_GUEST + 1, FIRST_GUEST + 2)


def run_history(seed: int) -> Counter[str]:
    """Run the history that `seed` determines, in virtual time. Odd seeds give public runs.

    Returns:
        How often each action and each notable situation has occurred.

    Raises:
        InvariantViolation: A check failed. The message names the seed.
    """
    rng = random.Random(f"going back {seed}")
    genesis: Genesis = GENESIS
    if seed % 2:
        genesis = replace(PUBLIC_GENESIS, round_s=ROUND_S, num_fragments=rng.choice((1, 2, 3)))

    async def main(scratch: Path) -> Counter[str]:
        async with World(scratch, genesis, seed) as world:
            return await _History(world, rng).run()

    try:
        with tempfile.TemporaryDirectory() as scratch:
            return run_in_virtual_time(main(Path(scratch)))
    except InvariantViolation as error:
        raise InvariantViolation(f"history {seed}: {error}") from error


class _History:
    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng
        self._numbers = [ADMIN, SEALER, MEMBER, *(GUESTS if world.genesis.is_public else [MEMBER + 1])]
        self._backups: dict[int, Disk] = {}
        self._old_pc: Disk | None = None
        self._restored = set[int]()
        self._events = Counter[str]()

    async def run(self) -> Counter[str]:
        world = self._world
        for number in self._numbers:
            world.insert_disk(number, world.make_empty_disk())
            await world.launch(number)
        if self._rng.random() < 0.6:
            await self._command(AddSealer(peer_id(SEALER)))
        await self._train()
        for number in self._numbers:
            self._backups[number] = world.copy_disk(world.get_disk(number))

        weights = {
            self._back_up: 1,
            self._restore: 5,
            self._lose_disk: 2,
            self._swap_pcs: 2,
            self._leave_or_return: 3,
            self._partition_or_heal: 2,
            self._delay_update: 2,
            self._seal: 4,
            self._remove_updates: 1,
        }
        for step in self._rng.choices(list(weights), list(weights.values()), k=NUM_STEPS):
            await self._train()
            await step()
            for node in world.nodes.values():
                world.lineage.check_one_history(node.ledger.records)
            for number in (world.nodes.keys() & GUESTS) - self._restored:  # A backup lacks the later steps.
                check_sum(world, number)

        await self._end_faults()
        await self._check_progress()
        await self._converge()
        self._check_result()
        return self._events

    async def _train(self) -> None:
        await self._world.clock.sleep(self._rng.uniform(0, 3) * ROUND_S)

    async def _command(self, action: Action) -> None:
        with contextlib.suppress(ModerationError):
            await self._world.nodes[ADMIN].admin.apply(action)
            self._events[type(action).__name__] += 1

    async def _stop(self, number: int) -> None:
        if number in self._world.nodes:
            await self._world.stop(number)

    def _pick_some(self, among: list[int]) -> list[int]:
        return self._rng.sample(among, self._rng.randrange(len(among)))

    # --- Steps

    async def _back_up(self) -> None:
        for number in self._pick_some(self._numbers):
            self._backups[number] = self._world.copy_disk(self._world.get_disk(number))

    async def _restore(self) -> None:
        """Start any node from its backup. Often it reaches only some others, which may be as old as it is."""
        world = self._world
        first = self._rng.choice([ADMIN, *self._numbers])
        others = self._pick_some([number for number in self._numbers if number != first])[:2]
        restored = [first, *(number for number in others if self._rng.random() < 0.7)]
        for number in restored:
            await self._stop(number)
            world.insert_disk(number, world.copy_disk(self._backups[number]))
            self._restored.add(number)
            role = {ADMIN: "admin", SEALER: "sealer"}.get(number, "guest" if number in GUESTS else "member")
            self._events[f"old backup of the {role}"] += 1
        if self._rng.random() < 0.7:
            world.split([first, *others])
        for number in restored:
            await world.launch(number)

    async def _lose_disk(self) -> None:
        """Recover the admin's node. Some nodes have missed its last ban and updates, and the others may be absent."""
        world = self._world
        unaware = self._pick_some(self._numbers[1:])
        world.split(unaware)
        if ADMIN in world.nodes and not self._events["BanKey"] and self._rng.random() < 0.6:
            await self._command(BanKey(peer_id(self._numbers[-1])))
        await self._train()
        await self._stop(ADMIN)
        self._old_pc = world.get_disk(ADMIN)
        world.insert_disk(ADMIN, world.make_empty_disk())

        world.split([ADMIN, *unaware] if self._rng.random() < 0.6 else [])
        is_confirmed = await world.recover()
        self._events["recovery with witnesses" if is_confirmed else "recovery without witnesses"] += 1
        await world.launch(ADMIN)
        self._events["withheld ban"] += bool(self._find_banned() - world.nodes[ADMIN].ledger.roster.banned)

    async def _swap_pcs(self) -> None:
        """Run the admin's other PC. They take turns, because the simulated network has one node for each key."""
        if self._old_pc is None:
            return
        world = self._world
        await self._stop(ADMIN)
        current = world.get_disk(ADMIN)
        world.insert_disk(ADMIN, self._old_pc)
        self._old_pc = current
        await world.launch(ADMIN)
        self._events["old PC"] += 1

    async def _leave_or_return(self) -> None:
        for number in self._pick_some(self._numbers)[:3]:
            if number in self._world.nodes:
                await self._world.stop(number)
            else:
                await self._world.launch(number)

    async def _partition_or_heal(self) -> None:
        self._world.split([] if self._world.cut_off else self._pick_some(self._numbers))

    async def _delay_update(self) -> None:
        """Let an update arrive only after later ones of its worker, which may have been sealed by then."""
        world = self._world
        world.withholds_next = True
        await world.clock.sleep(3 * ROUND_S)
        await self._seal()
        world.withholds_next = False
        world.withheld.clear()
        self._events["late update"] += 1

    async def _seal(self) -> None:
        for node in self._world.nodes.values():
            if node.context.is_sealer and self._rng.random() < 0.7:
                self._events["seal"] += await node.sealer.seal()

    async def _remove_updates(self) -> None:
        admin = self._world.nodes.get(ADMIN)
        newest = [] if admin is None else list(admin.ledger.records.iter_newest(12))
        if newest:
            record = self._rng.choice(newest)
            await self._command(self._rng.choice((Retract((record.id,)), Rollback(record.id))))

    # --- After the faults

    def _find_banned(self) -> set[bytes]:
        return {key for node in self._world.nodes.values() for key in node.ledger.roster.banned}

    async def _end_faults(self) -> None:
        world = self._world
        world.split([])
        for number in self._numbers:
            if number not in world.nodes:
                await world.launch(number)
        if self._rng.random() < 0.5:
            await self._train()
            await self._swap_pcs()
        await world.clock.sleep(4 * ROUND_S)

    async def _check_progress(self) -> None:
        """Check that each worker gets new credit, unless a ban has excluded it or revoked its invite."""
        world = self._world
        ledger = world.nodes[ADMIN].ledger
        start_s = world.clock.time_s()

        def find_stalled() -> set[bytes]:
            recent = [record for record in ledger.records.iter_newest(100) if record.body.time_s > start_s]
            credited = {key for record in recent if record.share for key in record.body.counts}
            return {node.id for node in world.nodes.values() if node.role not in ("banned", "revoked")} - credited

        while find_stalled():
            expect(world.clock.time_s() < start_s + HEALING_S, "a worker gets no more credit")
            await world.clock.sleep(ROUND_S)

    async def _converge(self) -> None:
        world = self._world
        for number in self._numbers:
            await world.stop_training(number)
        await world.clock.sleep(2 * ROUND_S)
        deadline_s = world.clock.time_s() + HEALING_S
        nodes = [node for node in world.nodes.values() if node.id not in self._find_banned()]  # These get no data.
        while len(set(map(get_digests, nodes))) > 1 or world.nodes[ADMIN].ledger.records.waiting:
            expect(world.clock.time_s() < deadline_s, "the nodes do not reach one digest")
            await world.clock.sleep(1.0)

    def _check_result(self) -> None:
        world = self._world
        records = world.nodes[ADMIN].ledger.records
        expect(records.roster.banned == self._find_banned(), "the admin has not learned of its own ban again")
        world.lineage.check_one_history(records)
        forked = world.lineage.find_forked_signers()
        expect(world.reported_forks <= forked, "updates of a key that has never forked were superseded")
        self._events["fork"] += len(world.reported_forks)

        # Two aggregators may both use a fragment from a guest's old backup, as docs/design/aggregation.md says.
        weighted = [record for record in records.iter_visible() if record.share]
        uses = Counter((record.body.signer, used) for record in weighted for used in world.used_fragments[record.id])
        expect(max(uses.values(), default=1) == 1, "work counts twice: an aggregator has used a fragment again")
        lost = (record for record in records.iter_visible() if not record.share)
        self._events["discarded aggregate"] += any(record.body.aggregate is not None for record in lost)
