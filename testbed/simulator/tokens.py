"""Random histories of a public run, in which each guest must account for all tokens that it has trained.

A history mixes stops and kills of guests and aggregators with partitions, late aggregates, bans, retractions and
rollbacks. The guests' steps are counted outside their nodes, and their credit is added up from the records one by one.
In the end the budget is spent, so that nothing may be left on its way.
"""

from __future__ import annotations

import contextlib
import random
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from spikemesh.errors import ModerationError
from spikemesh.public.protocol import Rejection
from spikemesh.public.status import describe_guest
from spikemesh.swarm.crdt import Record, Settings
from spikemesh.swarm.crdt.moderation import Action, AddSealer, BanKey, Retract, Rollback, Steer
from testbed.simulator.clock import run_in_virtual_time
from testbed.simulator.cluster import ROUND_TOKENS
from testbed.simulator.fixtures import peer_id
from testbed.simulator.going_back.world import ADMIN, FIRST_GUEST, ROUND_S, World
from testbed.simulator.guests import PUBLIC_GENESIS, get_guest
from testbed.simulator.history import InvariantViolation, expect

NUM_STEPS = 8
SETTLING_S = 300.0
SECOND_AGGREGATOR = 1
GUESTS = (FIRST_GUEST, FIRST_GUEST + 1, FIRST_GUEST + 2)

CAUSES = {
    Rejection.BANNED: {"BanKey"},
    Rejection.NOT_SAVED: {"killed guest"},
    Rejection.REMOVED: {"Rollback", "Retract", "second aggregator"},
    Rejection.ROLLED_BACK: {"Rollback", "second aggregator"},
    Rejection.LOST: {"killed aggregator", "stopped aggregator", "Rollback", "Retract", "second aggregator"},
}
"""A guest may give such a reason only in a history with one of these events."""


def run_history(seed: int) -> Counter[str]:
    """Run the history that `seed` determines, in virtual time.

    Returns:
        How often each event has occurred, and how many tokens were not used for each reason.

    Raises:
        InvariantViolation: A check failed. The message names the seed.
    """
    rng = random.Random(f"tokens {seed}")
    genesis = replace(
        PUBLIC_GENESIS, round_s=ROUND_S, num_fragments=1 + seed % 3, budget_tokens=10**9, round_tokens=ROUND_TOKENS
    )

    async def main(scratch: Path) -> Counter[str]:
        async with World(scratch, genesis, seed) as world:
            return await _History(world, rng).run()

    try:
        with tempfile.TemporaryDirectory() as scratch:
            return run_in_virtual_time(main(Path(scratch)))
    except InvariantViolation as error:
        raise InvariantViolation(f"history {seed}: {error}") from error


def check_sum(world: World, number: int) -> None:
    """Compare the sum of a running guest with its steps and with the records of its node."""
    node = world.nodes[number]
    stats = describe_guest(get_guest(node))
    num_missing = world.trained_tokens[number] - stats.num_trained_tokens
    expect(num_missing >= 0, f"guest {number} counts tokens twice: {stats.describe_sum()}")
    expect(num_missing <= world.unsaved_tokens[number], f"{num_missing} tokens of guest {number} have vanished")
    expect(stats.num_credited_tokens == _add_up(node.ledger.records.iter_visible(), node.id), "the credit is wrong")


def _add_up(records: Iterable[Record], key: bytes) -> int:
    entries = (entry for record in records if record.share for entry in record.body.aggregate or ())
    return sum(entry.num_tokens for entry in entries if entry.key == key)


class _History:
    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._rng = rng
        self._aggregators = [ADMIN]
        self._events = Counter[str]()

    async def run(self) -> Counter[str]:
        world = self._world
        if self._rng.random() < 0.3:
            self._aggregators.append(SECOND_AGGREGATOR)
            self._events["second aggregator"] += 1
        for number in (*self._aggregators, *GUESTS):
            world.insert_disk(number, world.make_empty_disk())
            await self._launch(number)
        for number in self._aggregators[1:]:
            await self._command(AddSealer(peer_id(number)))

        steps = (
            [self._restart_guest] * 3 + [self._restart_aggregator] * 2 + [self._cut_off, self._delay, self._moderate]
        )
        for step in self._rng.choices(steps, k=NUM_STEPS):
            await self._train()
            await step()
        await self._train()

        await self._command(Steer(Settings(budget_tokens=world.nodes[ADMIN].ledger.records.num_tokens + 100)))
        deadline_s = world.clock.time_s() + SETTLING_S
        while not self._has_ended():
            expect(world.clock.time_s() < deadline_s, "tokens are on their way for good")
            await world.clock.sleep(ROUND_S)
        for number in GUESTS:
            self._check_end(number)
        return +self._events

    async def _launch(self, number: int) -> None:
        await self._world.launch(number)
        if number in self._aggregators:
            await self._world.stop_training(number)

    async def _train(self) -> None:
        """Let up to three rounds pass, and check the sums all the while."""
        for _ in range(self._rng.randrange(1, 12)):
            await self._world.clock.sleep(self._rng.uniform(0, ROUND_S / 2))
            for number in self._world.nodes.keys() & GUESTS:
                check_sum(self._world, number)

    async def _command(self, action: Action) -> None:
        with contextlib.suppress(ModerationError):
            await self._world.nodes[ADMIN].admin.apply(action)
            self._events[type(action).__name__] += 1

    # --- Steps

    async def _restart_guest(self) -> None:
        world = self._world
        number = self._rng.choice(GUESTS)
        if self._rng.random() < 0.5:
            await world.stop(number, hand_over=True)
            self._events["stopped guest"] += 1
        else:
            folder = world.get_disk(number).folder
            before = world.copy_disk(world.get_disk(number))
            await world.stop(number)
            shutil.rmtree(folder)  # A kill leaves no time to save anything.
            world.insert_disk(number, before)
            self._events["killed guest"] += 1
        await self._train()
        if self._rng.random() < 0.3:
            await self._moderate()
        await self._launch(number)

    async def _restart_aggregator(self) -> None:
        number = self._rng.choice(self._aggregators)
        is_killed = self._rng.random() < 0.7
        await self._world.stop(number, hand_over=not is_killed)
        self._events["killed aggregator" if is_killed else "stopped aggregator"] += 1
        await self._train()
        await self._launch(number)

    async def _cut_off(self) -> None:
        self._world.split([self._rng.choice([*self._aggregators, *GUESTS])])
        await self._train()
        self._world.split([])
        self._events["partition"] += 1

    async def _delay(self) -> None:
        world = self._world
        world.withholds_next = True
        await self._train()
        world.withholds_next = False
        world.withheld.clear()
        self._events["late aggregate"] += 1

    async def _moderate(self) -> None:
        actions: list[Action] = [BanKey(peer_id(GUESTS[-1]))]
        if newest := list(self._world.nodes[ADMIN].ledger.records.iter_newest(6)):
            record = self._rng.choice(newest)
            actions += [Retract((record.id,)), Rollback(record.id)]
        await self._command(self._rng.choice(actions))

    # --- The result

    def _has_ended(self) -> bool:
        records = self._world.nodes[ADMIN].ledger.records
        guests = [self._world.nodes[number] for number in GUESTS]
        are_in_sync = all(node.ledger.records == records or node.role == "banned" for node in guests)
        are_settled = not any(describe_guest(get_guest(node)).num_pending_tokens for node in guests)
        return records.is_budget_spent and are_in_sync and are_settled

    def _check_end(self, number: int) -> None:
        world = self._world
        check_sum(world, number)
        node = world.nodes[number]
        stats = describe_guest(get_guest(node))
        records = world.nodes[ADMIN].ledger.records
        if node.id not in records.roster.banned:  # Such a node gets no more records.
            expect(stats.num_credited_tokens == _add_up(records.iter_visible(), node.id), "the run has other credit")
        for reason, num_tokens in stats.unused_tokens.items():
            causes = CAUSES.get(Rejection(reason))
            has_cause = causes is None or any(self._events[cause] for cause in causes)
            expect(has_cause, f"guest {number} gives {reason!r} for {num_tokens} tokens, after {+self._events}")
            self._events[reason] += num_tokens
