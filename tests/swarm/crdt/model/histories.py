"""Draw a random history of events and faults, and then let the nodes converge."""

from __future__ import annotations

import random
from collections import Counter
from itertools import pairwise

from spikemesh.swarm.crdt import History, Manifest, Record, Removal, derive_aggregate_key
from spikemesh.swarm.crdt.moderation import (
    Action,
    AddInvite,
    AddSealer,
    BanInvite,
    BanKey,
    RemoveSealer,
    Retract,
    Rollback,
)
from tests.swarm.crdt.builders import DEFAULT, FOUNDER
from tests.swarm.crdt.model.invariants import require
from tests.swarm.crdt.model.oracle import INVITES
from tests.swarm.crdt.model.world import Node, World

NUM_NODES = 5
MAX_HEALING_ROUNDS = 20
OUTSIDER = b"outsider"
GUESTS = (b"guest 1", b"guest 2", b"guest 3")


def run_history(seed: int) -> Counter[str]:
    """Return how often each kind of fault has occurred. Raise `Violation` if an invariant does not hold."""
    story = _Story(seed)
    story.begin()
    for _ in range(story.rng.randint(20, 120)):
        story.step()
    story.end()
    return story.world.faults


class _Story:
    """Chooses the events. Only nodes on the same side of a partition meet, but an attacker reaches everyone."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.nodes = [Node(FOUNDER, DEFAULT)]
        for number in range(1, NUM_NODES):
            invite = self.rng.choice([DEFAULT, *INVITES.values()])
            self.nodes.append(Node(b"node %d" % number, invite))
        self.world = World(self.nodes)
        self.admins = self.rng.sample(self.nodes, self.rng.randint(1, 2))
        self.dishonest = self.rng.sample(self.nodes, self.rng.randint(0, 2))
        self.backups: list[tuple[Node, Node]] = []
        self.sides = [self.nodes]
        self.weights = {
            self.meet: 36,
            self.train: 20,
            self.seal: 9,
            self.moderate: 10,
            self.publish_aggregate: 5,
            self.replay: 6,
            self.forge: 6,
            self.publish_unwanted: 3,
            self.partition: 2,
            self.back_up: 2,
            self.restore_backup: 2,
            self.return_to_point: 2,
        }

    def begin(self) -> None:
        """Start most runs with several sealers, so that they race from the first step."""
        admin = self.admins[0]
        for node in self.rng.sample(self.nodes[1:], self.rng.randint(0, 3)):
            self.world.decide(admin, AddSealer(node.key))
        for node in self.nodes:
            self.world.pull(node, admin)
        self.back_up()

    def step(self) -> None:
        (event,) = self.rng.choices(list(self.weights), list(self.weights.values()))
        event()

    def pick_node(self) -> Node:
        return self.rng.choice(self.nodes)

    def draw_delta(self) -> int:
        return self.rng.getrandbits(64)

    # --- Honest nodes

    def meet(self) -> None:
        side = self.rng.choice(self.sides)
        node = self.rng.choice(side)
        peer = self.rng.choice(side)
        self.world.pull(node, peer)
        if self.rng.random() < 0.5:
            self.world.pull(peer, node)

    def train(self) -> None:
        node = self.pick_node()
        seq = self.rng.randint(1, 3)  # Workers reuse their sequence numbers all the time.
        record = self.world.sign_update(node, node.key, node.invite, self.draw_delta(), seq)
        self.world.offer_record(node, record, is_own=True)

    def seal(self) -> None:
        sealers = [node for node in self.nodes if node.is_sealer]
        if sealers:
            self.world.seal(self.rng.choice(sealers))

    def publish_aggregate(self) -> None:
        """Let two nodes sign an aggregate of some guests. A dishonest node does so even if it is no aggregator."""
        for node in self.rng.sample(self.nodes, 2):
            if node.is_sealer or node in self.dishonest:
                guests = self.rng.sample(GUESTS, self.rng.randint(1, 2))
                delta = self.draw_delta()
                if delta % 2:  # It leaves its guests to a later aggregate.
                    guests = []
                seq = 1 + node.folder.records.find_max_seq(derive_aggregate_key(node.key))
                record = self.world.sign_update(node, node.key, None, delta, seq, guests)
                self.world.offer_record(node, record, is_own=True)

    def partition(self) -> None:
        shuffled = self.rng.sample(self.nodes, len(self.nodes))
        cut = self.rng.randrange(len(shuffled))
        self.sides = [side for side in (shuffled[:cut], shuffled[cut:]) if side]
        self.world.faults["partition"] += len(self.sides) - 1

    # --- The admin

    def moderate(self) -> None:
        admin = self.rng.choice(self.admins)
        wrong = admin.folder.sum_check.wrong
        if wrong is not None and self.rng.random() < 0.5:
            before = [point for point in admin.points if point.folder.records.manifest.rank < wrong.rank]
            self.world.decide(admin, RemoveSealer(wrong.signer), before[-1], force=True)
        else:
            self.world.decide(admin, self.choose_action(admin), force=self.rng.random() < 0.5)

    def choose_action(self, admin: Node) -> Action:
        recent = [work.id for work in admin.view.log[-8:]] or [b""]
        name = self.rng.choice("ab")
        key = self.pick_node().key
        retract = self.rng.random() < 0.3
        weights: dict[Action, int] = {
            AddInvite(name, INVITES[name]): 3,
            AddSealer(key): 2,
            RemoveSealer(key): 5,
            BanKey(key, retract): 2,
            BanKey(self.rng.choice(GUESTS), retract): 1,
            BanInvite(self.rng.choice(list(INVITES)), retract): 1,
            Retract((self.rng.choice(recent),)): 3,
            Rollback(self.rng.choice(recent)): 2,
        }
        (action,) = self.rng.choices(list(weights), list(weights.values()))
        return action

    def return_to_point(self) -> None:
        """Restore a point of any node, and sometimes remove a sealer in the same reset."""
        admin = self.rng.choice(self.admins)
        point = self.rng.choice(self.pick_node().points)
        action = self.rng.choice([None, RemoveSealer(self.pick_node().key)])
        self.world.decide(admin, action, point)

    def back_up(self) -> None:
        node = self.rng.choice([*self.admins, self.pick_node()])
        node.save_point()
        self.backups.append((node, node.back_up()))

    def restore_backup(self) -> None:
        """This may destroy the only copy of a manifest, whose decision then arrives without it."""
        node, backup = self.rng.choice(self.backups)
        node.restore_backup(backup)
        self.world.faults["backup restored"] += 1
        if node in self.admins and self.rng.random() < 0.5:
            self.world.decide(node, self.choose_action(node))

    # --- Attackers

    def replay(self) -> None:
        """Deliver one signed thing of any age, without whatever came before it."""
        world = self.world
        node = self.pick_node()
        kind = self.rng.choice(["record", "decision", "manifest"])
        if kind == "record" and world.records:
            world.offer_record(node, self.rng.choice(world.records))
        elif kind == "decision" and world.decisions:
            world.offer_decisions(node, [self.rng.choice(list(world.decisions.values()))])
        elif kind == "manifest" and world.manifests:
            world.offer_manifest(node, self.rng.choice(list(world.manifests.values())))

    def publish_unwanted(self) -> None:
        """Sign an update without an invite, or sign a delta of the history again."""
        node = self.pick_node()
        history = node.view.seal.history
        if history and self.rng.random() < 0.6:
            value = self.rng.choice(history).value
            record = self.world.sign_update(node, node.key, node.invite, value)
        else:
            invite = self.rng.choice([None, b"unknown"])
            record = self.world.sign_update(node, OUTSIDER, invite, self.draw_delta())
        self.world.offer_record(node, record)

    def forge(self) -> None:
        """Sign a manifest with a dishonest key, whether that is a sealer, has been one, or has appointed itself."""
        signer = self.rng.choice([OUTSIDER, *(node.key for node in self.dishonest * 3)])
        source = self.pick_node()
        error = self.rng.choice([0, self.draw_delta()])
        padding = self.make_padding(source)
        manifest = self.world.forge_sum(source.folder.records.manifest, signer, padding, error)
        if self.rng.random() < 0.3:
            manifest = self.contradict_reset(manifest, source)
        if signer in source.view.rules.removed_sealers:
            self.world.faults["seal by a removed sealer"] += 1
        available = {record.body.delta_hash for record in padding}
        for node in (source, self.pick_node()):
            self.world.offer_manifest(node, manifest, available)

    def make_padding(self, source: Node) -> list[Record]:
        """Return the tail of `source`, an outsider's updates, and sometimes an update that is sealed already."""
        records = source.folder.records
        padding = list(records.unsealed.values())
        for _ in range(self.rng.randint(1, 4)):
            padding.append(self.world.sign_update(source, OUTSIDER, None, self.draw_delta()))
        if self.rng.random() < 0.3:
            padding.append(self.rng.choice([*records.iter_visible(), *padding]))
        return padding

    def contradict_reset(self, manifest: Manifest, source: Node) -> Manifest:
        body = manifest.body
        history = manifest.history
        kind = self.rng.choice(["removals", "rollback id", "history"])
        if kind == "history" and source.view.seal.reset.history:
            first = self.world.sign_update(source, OUTSIDER, None, self.draw_delta())
            return self.world.forge_reset(manifest, History((first, *history.recent[1:])))
        if kind == "removals":
            removals = () if body.removals else (Removal(0, 1, "retracted"),)
            return self.world.forge_reset(manifest, history, removals=removals)
        return self.world.forge_reset(manifest, history, rollback_id=body.rollback_id + 1)

    # --- The end

    def end(self) -> None:
        """Connect all nodes and a newcomer. The admin stays away, unless rival decisions have removed every sealer."""
        world = self.world
        newcomer = Node(b"newcomer", DEFAULT)
        self.nodes.append(newcomer)
        self.exchange()
        if not any(node.is_sealer for node in self.nodes):
            world.faults["no sealer left"] += 1
            world.decide(self.admins[0], AddSealer(newcomer.key))
            self.exchange()

        # If no valid manifest is left, only the next seal replaces a void one. The run must therefore go on.
        self.train_sealer()
        self.converge()
        last_update = self.train_sealer()
        self.converge()
        require(last_update.id in newcomer.view.seal.sealed, 4, "the run does not continue without the admin")
        require(len({node.folder.total for node in self.nodes}) == 1, 3, "nodes with equal records have other sums")

        for record in world.records:  # Whatever was lost on the way must not count differently if it turns up now.
            world.offer_record(newcomer, record)

    def train_sealer(self) -> Record:
        sealer = next((node for node in self.nodes if node.is_sealer), None)
        require(sealer is not None, 4, "the admin cannot name a sealer")
        record = self.world.sign_update(sealer, sealer.key, sealer.invite, self.draw_delta())
        self.world.offer_record(sealer, record, is_own=True)
        return record

    def exchange(self) -> None:
        """Pass everything along a chain of all nodes, and back again."""
        for peer, node in pairwise([*self.nodes, *reversed(self.nodes)]):
            self.world.pull(node, peer)

    def converge(self) -> None:
        """Let one sealer work until all nodes agree and everything is sealed."""
        sealer = next(node for node in self.nodes if node.is_sealer)
        for _ in range(MAX_HEALING_ROUNDS):
            self.world.seal(sealer)
            self.exchange()
            if len({node.folder.records for node in self.nodes}) == 1 and not sealer.folder.records.tail:
                return
        require(False, 3, "connected nodes do not converge")
