"""The nodes of a history and their disks. Each node trains for as long as it runs."""

from __future__ import annotations

import asyncio
import copy
import random
import shutil
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from spikemesh.diloco.outer.result import StepReport
from spikemesh.notices import Code, Notice
from spikemesh.public.protocol import Rejection
from spikemesh.run.recover.survey import survey
from spikemesh.swarm.clock import give_up_after
from spikemesh.swarm.codec import GetBlob, Refusal, decode_message, encode_message
from spikemesh.swarm.crdt import Genesis, Record, Update
from spikemesh.swarm.events import EventBus
from spikemesh.swarm.node import Node
from spikemesh.utils.files.scratch import Blob
from testbed.simulator.cluster import Cluster, ToyTrainer, make_virtual_volunteer
from testbed.simulator.disk import MemoryStore
from testbed.simulator.fixtures import INVITE, peer_id
from testbed.simulator.guests import QuadraticModel, get_aggregator, get_guest
from testbed.simulator.lineage import Lineage

ROUND_S = 8.0
GUEST_STEPS = 9
"""The steps in a guest's round, which are several for each fragment."""

ADMIN = 0
FIRST_GUEST = 10
"""The nodes with lower numbers are members."""

PATIENCE_S = 60.0
"""If no more witnesses come in this time, the organizer takes what there is, as with `--witnesses 0`."""


@dataclass(frozen=True)
class Disk:
    """What a node has saved: its store, and the folder with its optimizer's state."""

    store: MemoryStore
    folder: Path


class World(Cluster):
    """Starts nodes from their disks, and watches what they sign.

    Attributes:
        nodes: The running nodes.
        cut_off: The keys that reach only each other.
        withheld: The hashes of the deltas that no node serves for now. Later updates then overtake them.
        withholds_next: Whether the delta of the next update that any node signs is to be withheld.
        used_fragments: The guests' fragments in each aggregate, by its id.
        reported_forks: The keys of which some node has said that they have signed two histories.
        trained_tokens: The tokens of all steps that each node has taken.
        unsaved_tokens: Those of them that came between a guest's last fragment and a kill.
    """

    def __init__(self, scratch: Path, genesis: Genesis, seed: int) -> None:
        super().__init__(None, self._link, seed, genesis)
        self.nodes: dict[int, Node] = {}
        self.cut_off = set[bytes]()
        self.withheld = set[bytes]()
        self.withholds_next = False
        self.lineage = Lineage()
        self.used_fragments = defaultdict[bytes, list[Update]](list)
        self.reported_forks = set[bytes]()
        self.trained_tokens = Counter[int]()
        self.unsaved_tokens = Counter[int]()
        self._tokens_since_fragment = Counter[bytes]()
        self._scratch = scratch
        self._model = QuadraticModel()
        self._folders: dict[int, Path] = {}
        self._training: dict[int, asyncio.Task[None]] = {}
        self._serials = count()

    def _link(self, sender: bytes, receiver: bytes, rng: random.Random) -> float | None:
        if (sender in self.cut_off) != (receiver in self.cut_off):
            return None
        return rng.uniform(0.01, 0.1)

    # --- Disks

    def make_empty_disk(self) -> Disk:
        folder = self._scratch / str(next(self._serials))
        folder.mkdir()
        return Disk(MemoryStore(), folder)

    def get_disk(self, number: int) -> Disk:
        return Disk(self.disks[f"node-{number}"], self._folders[number])

    def copy_disk(self, disk: Disk) -> Disk:
        folder = self._scratch / str(next(self._serials))
        shutil.copytree(disk.folder, folder)
        return Disk(copy.deepcopy(disk.store), folder)

    def insert_disk(self, number: int, disk: Disk) -> None:
        """Give this disk to a node that is down."""
        self.disks[f"node-{number}"] = disk.store
        self._folders[number] = disk.folder

    # --- Processes

    async def launch(self, number: int) -> None:
        """Start a node, which knows the addresses of all that run, and let it train."""
        self.nodes[number] = await self.start(
            number,
            *self.nodes.values(),
            prepare=self._prepare,
            invite=INVITE if number < FIRST_GUEST else None,
            screening=self._model.screening if number < FIRST_GUEST else None,
            events=EventBus(self.clock, self._note_event),
        )
        self.start_training(number)

    async def recover(self) -> bool:
        """Run the admin's node as `spikemesh recover` does. Return whether it has heard enough witnesses."""

        def keep_from_acting(node: Node) -> None:
            node.bootstrap = lambda _: asyncio.sleep(0)

        node = await self.start(ADMIN, prepare=keep_from_acting)
        findings = None
        async with give_up_after(PATIENCE_S):
            findings = await survey(node, None, lambda _: None)
        await super().stop(ADMIN)
        return findings is not None

    async def stop(self, number: int, *, hand_over: bool = False) -> None:
        """Kill a node unless it may `hand_over`, and raise any error that has ended it before."""
        await self.stop_training(number)
        node = self.nodes.pop(number, None)
        running = self.running[number]
        num_unsaved = self._tokens_since_fragment.pop(peer_id(number), 0)
        if hand_over:
            running.cancel()
            await asyncio.wait([running])
            await node.extension.hand_over()
        else:
            self.unsaved_tokens[number] += num_unsaved
        await super().stop(number)
        if not running.cancelled():
            running.result()

    def start_training(self, number: int) -> None:
        trainer = ToyTrainer(next(self._serials), self._model)
        train_step = trainer.train_step

        def train_and_count(progress: float) -> StepReport:
            report = train_step(progress)
            self.trained_tokens[number] += report.num_tokens
            self._tokens_since_fragment[peer_id(number)] += report.num_tokens
            return report

        trainer.train_step = train_and_count
        step_s = ROUND_S / (trainer.inner_steps if number < FIRST_GUEST else GUEST_STEPS)
        worker = make_virtual_volunteer(self.nodes[number], trainer, self._folders[number], step_s=step_s)
        self._training[number] = asyncio.ensure_future(worker.run())

    async def stop_training(self, number: int) -> None:
        training = self._training.pop(number, None)
        if training is not None:
            training.cancel()
            await asyncio.wait([training])
            if not training.cancelled():
                training.result()

    def split(self, numbers: Sequence[int]) -> None:
        """Let these nodes reach only each other. Without any numbers, end the partition."""
        self.cut_off = set(map(peer_id, numbers))

    # --- Watching

    def _note_event(self, notice: Notice) -> None:
        if notice.code == Code.HISTORY_FORKED:
            self.reported_forks.add(bytes.fromhex(notice.fields["key"]))

    def _prepare(self, node: Node) -> None:
        serve = node.handler

        async def serve_unless_withheld(sender: bytes, request: bytes) -> bytes:
            message = decode_message(request)
            if isinstance(message, GetBlob) and message.hash in self.withheld:
                return encode_message(Refusal(reason="missing", text="withheld"))
            return await serve(sender, request)

        node.handler = serve_unless_withheld
        self._watch(node)

    def _watch(self, node: Node) -> None:
        ledger = node.ledger
        insert = ledger.insert
        aggregates = list[Record]()

        def insert_and_note(records: Sequence[Record], deltas: Mapping[bytes, Blob]) -> list[Record]:
            known = ledger.records
            stored = insert(records, deltas)
            for record in stored:
                if record.id not in self.lineage:  # The first node to store a record has signed it.
                    self.lineage.add(record, known)
                    if self.withholds_next:
                        self.withholds_next = False
                        self.withheld.add(record.body.delta_hash)
                    if record.body.aggregate is not None:
                        aggregates.append(record)
            return stored

        ledger.insert = insert_and_note
        if not self.genesis.is_public:
            return
        guest = get_guest(node)
        deliver = guest.deliver

        async def deliver_and_note(record: Record, delta: Blob) -> None:
            await deliver(record, delta)
            del self._tokens_since_fragment[node.id]

        guest.deliver = deliver_and_note
        if node.extension.aggregator is None:
            return
        queue = get_aggregator(node).queue
        judge = queue.judge

        def judge_and_note(update: Update, rejection: Rejection | None) -> None:
            if rejection in (None, Rejection.SCALED_DOWN):
                self.used_fragments[aggregates[-1].id].append(update)
            judge(update, rejection)

        queue.judge = judge_and_note
