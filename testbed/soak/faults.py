"""Inject one fault, wait for evidence that it has had an effect, and heal it."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from blake3 import blake3

from spikemesh.notices import Code
from spikemesh.run.folder import DAMAGED
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.codec import decode_ticket
from spikemesh.swarm.crdt.history import PAGE_RECORDS
from spikemesh.swarm.store import get_blob_path
from testbed.simulator.membership.oracle import identify_round
from testbed.soak.processes import EXIT_DISK_FULL, SoakNode
from testbed.soak.schedule import SEALERS, Fault, File, Kind
from testbed.soak.verdict import Fork
from testbed.soak.world import BALLAST, World
from testbed.tickets import make_wrong_tickets

MAX_UPDATES_APART = 150
"""The loser of a race between sealers must still have its deltas, so a partition stays within half the disk budget."""

NUM_ROLLED_BACK = 20
MAX_ROLLBACK_TRIES = 20
NUM_DOOMED = 2
"""How many updates a node that is cut off publishes after the ban or the rollback that it has not received."""

NUM_FORKED = 2
"""The fewest updates on each side of a fork."""


def inject(world: World, fault: Fault) -> None:
    """Play a fault, and wait until all workers publish and receive updates, and all guests get credit."""
    INJECTORS[fault.kind](world, fault)
    world.log("  healed")
    world.release()
    counts = {node: node.num_acknowledged for node in world.workers.values()}
    world.wait("all workers publish", lambda: all(node.num_acknowledged > count for node, count in counts.items()))
    world.wait_until_spread()
    world.wait_for_credit()
    world.activate("witness")  # Some leaks would show only in the node that seals.
    world.log("  recovered")


def kill(world: World, fault: Fault) -> None:
    world.activate(fault.target)
    for role in (fault.target, "unlucky"):
        world.workers[role].kill()
        world.sleep_until(world.elapsed_s + fault.duration_s / 2)
        world.restart(world.workers[role])


def partition(world: World, fault: Fault) -> None:
    """Cut a sealer off until it and another one have sealed histories of which neither extends the other."""
    node = world.workers[fault.target]
    rivals = [world.workers[role] for role in SEALERS if role != fault.target]

    def has_raced() -> bool:
        own = read_records(node.folder.path).manifest.history
        others = (read_records(rival.folder.path).manifest.history for rival in rivals)
        return any(own.count_common(other) < min(len(own), len(other)) for other in others)

    world.activate(fault.target)
    world.chores["limit"] = _limit_updates(world, spared=node)
    world.cut_off(node, world.workers["unlucky"], *(world.workers[role] for role in fault.bystanders))
    world.sleep_until(world.elapsed_s + fault.duration_s)
    world.wait("two sealers race", has_raced)
    world.log("  two sealers have raced")
    world.cut_off()
    world.wait_until_spread()
    del world.chores["limit"]


def _limit_updates(world: World, spared: SoakNode) -> Iterator[None]:
    """Hold the trainers at the limit. A sealer that is cut off is spared, as it needs enough updates to seal."""
    limit = sum(node.num_rounds for node in world.nodes) + MAX_UPDATES_APART
    while sum(node.num_rounds for node in world.nodes) < limit:
        yield
    for node in world.workers.values():
        if node is not spared:
            node.hold()


def fill_disk(world: World, fault: Fault) -> None:
    world.activate(fault.target)
    for role in (fault.target, "unlucky"):
        _fill_disk_of(world, world.workers[role])


def _fill_disk_of(world: World, node: SoakNode) -> None:
    """Keep a disk full until its node has stopped, and has stopped again after a restart."""
    ballast = node.folder.path / BALLAST

    def fill_and_check() -> bool:
        with ballast.open("ab") as file, contextlib.suppress(OSError):  # The node may take some of the space first.
            os.posix_fallocate(file.fileno(), file.tell(), shutil.disk_usage(ballast).free)
        return node.pid is None

    node.expected_exit = EXIT_DISK_FULL
    world.wait(f"{node.name} stops on a full disk", fill_and_check)
    node.launch()
    node.expected_exit = EXIT_DISK_FULL
    world.wait(f"{node.name} stops again", fill_and_check)
    ballast.unlink()
    world.restart(node)


def flip_bit(world: World, fault: Fault) -> None:
    if fault.file is File.BUCKET:
        _flip_in_bucket(world, fault)
    else:
        _flip_in_folder(world, fault)


def _flip_in_folder(world: World, fault: Fault) -> None:
    """Damage a file that a node reads when it starts, while it is down."""
    node = world.workers[fault.target]
    _kill_once_delivered(world, node)
    manifest = read_records(node.folder.path).manifest.body
    digests = {
        File.WEIGHTS: node.folder.read_genesis().init_hash,
        File.CHUNK: manifest.chunks[0].hash,
        File.PAGE: manifest.pages[-1].hash,
    }
    digest = digests[fault.file]
    path = get_blob_path(node.folder.path / "blobs", digest)
    _flip(path, fault.position)
    log_bytes = node.log_path.stat().st_size

    def is_reported() -> bool:
        lines = node.log_path.read_bytes()[log_bytes:].decode().splitlines()
        code = Code.FILE_DAMAGED if fault.file is File.WEIGHTS else Code.STATE_SET_ASIDE
        return any(code in line and path.name in line for line in lines)

    world.restart(node)
    world.wait(f"{node.name} reports {path}", is_reported)
    if fault.file is not File.WEIGHTS:
        shutil.rmtree(node.folder.path / DAMAGED)  # The node tells its user to do so.
    world.wait_for_updates(node, 1)


def _kill_once_delivered(world: World, node: SoakNode) -> None:
    """Kill a node at a moment when another member has its manifest and its tail, since it will set both aside."""
    others = [other for other in world.workers.values() if other is not node and not other.is_guest]
    while True:
        node.kill()
        world.sleep_until(world.elapsed_s + 1.0)
        own = read_records(node.folder.path)
        reads_last_page = own.manifest.body.num_updates % PAGE_RECORDS > 0  # A start does not read a full page.
        for other in others:
            records = read_records(other.folder.path)
            if reads_last_page and records.rank >= own.rank and all(record_id in records for record_id in own.tail):
                return
        world.restart(node)
        world.wait_until_spread()


def _flip_in_bucket(world: World, fault: Fault) -> None:
    """Damage a file that only a newcomer reads, and let one join."""
    folder = world.workers["witness"].folder
    path = world.root / "bucket" / folder.read_run_id().hex() / "blobs" / folder.read_genesis().init_hash.hex()
    _flip(path, fault.position)
    visitor = world.join_by_bucket(f"visitor{len(world.nodes)}", "--no-train")
    world.wait_until_up(visitor)
    assert _is_intact(path), f"{visitor.name} has started from damaged weights"
    world.stop(visitor)


def _flip(path: Path, position: float) -> None:
    data = bytearray(path.read_bytes())
    byte, bit = divmod(int(position * 8 * len(data)), 8)
    data[byte] ^= 1 << bit
    path.write_bytes(data)


def _is_intact(path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return blake3(path.read_bytes()).hexdigest() == path.name
    return False


def remove_admin(world: World, fault: Fault) -> None:
    """Take away the admin's node and key, until another sealer has taken over."""
    admin = world.workers["admin"]
    keys = Path(os.environ[ADMIN_KEYS_VARIABLE])
    world.activate("admin")
    world.stop(admin)
    offline = keys.rename(world.root / "offline keys")
    world.sleep_until(world.elapsed_s + fault.duration_s)
    _wait_for_takeover(world, admin)
    offline.rename(keys)
    world.restart(admin)


def _wait_for_takeover(world: World, absent: SoakNode) -> None:
    remote = world.workers["remote"]
    num_known = absent.statistics().num_records

    def has_new_seal() -> bool:
        status = remote.statistics()
        return status.num_sealed > num_known and status.sealers[0] != absent.key

    world.wait(f"another sealer takes over from {absent.name}", has_new_seal)


def lose_sealer(world: World, fault: Fault) -> None:
    """Lose the active sealer's machine for good, once the others have its updates. Replace it with a newcomer."""
    lost = world.workers["sealer"]
    world.settle()
    world.activate("sealer")
    lost.kill()
    del world.workers["sealer"]
    world.release()
    _wait_for_takeover(world, lost)
    newcomer = world.join("newcomer")
    world.wait_until_up(newcomer)
    world.workers["sealer"] = newcomer
    world.name_aggregator(newcomer)
    world.command(world.workers["admin"], lambda run: run.remove_aggregator(lost.key))


def ban(world: World, fault: Fault) -> None:
    _ban(world, fault.target, NUM_DOOMED)
    _ban(world, "eve", 0)  # Without an aggregator, a guest makes at most the update that was already due.


def _ban(world: World, role: str, num_doomed: int) -> None:
    """Ban a worker that is cut off and trains on. All that it has published until the cut must stay."""
    world.settle()
    node = world.workers[role]
    earlier = node.list_attempts()
    world.cut_off(node)
    world.release()
    del world.workers[role]
    outcome = world.command(world.workers["admin"], lambda run: run.ban(node.key))
    sealers = [world.workers[role] for role in SEALERS]
    world.wait(
        "all sealers have the ban",
        lambda: all(sealer.statistics().num_decisions >= outcome.num_decisions for sealer in sealers),
    )
    world.wait_for_updates(node, num_doomed)
    world.cut_off()
    world.wait(f"{role} receives the ban", lambda: node.statistics().role == "banned")
    world.forbidden.update(node.list_attempts() - earlier)


def roll_back(world: World, fault: Fault) -> None:
    """Roll back from a state that all nodes share, while a member and a guest are cut off and train on."""
    admin = world.workers["admin"]
    unaware = world.workers[fault.target]
    first, doomed = _settle_for_rollback(world)
    old_id = read_records(admin.folder.path).manifest.body.rollback_id
    earlier = {node: node.list_attempts() for node in world.workers.values()}
    world.cut_off(unaware, world.workers["unlucky"])
    world.command(admin, lambda run: run.rollback(first.hex()))
    world.release()
    world.wait_for_updates(unaware, NUM_DOOMED)
    world.cut_off()
    world.forbidden.update(doomed)

    def has_restarted(node: SoakNode) -> bool:
        return node.read_attempt(node.acknowledged()[-1]).body.rollback_id != old_id

    world.wait("all workers continue after the rollback", lambda: all(map(has_restarted, earlier)))
    for node, attempts in earlier.items():
        later = node.list_attempts() - attempts
        world.forbidden.update(update for update in later if node.read_attempt(update).body.rollback_id == old_id)


def _settle_for_rollback(world: World) -> tuple[bytes, set[bytes]]:
    """Settle once the admin's node has the newest deltas, which it lacks after an absence.

    Returns:
        The update to roll back to, and all updates that this must remove.
    """
    admin = world.workers["admin"]
    for _ in range(MAX_ROLLBACK_TRIES):
        world.settle()
        records = read_records(admin.folder.path)
        # The order of the tail may still change, so the first update to remove must be a sealed one.
        count = max(NUM_ROLLED_BACK, len(records.unsealed) + 1)
        visible = list(records.iter_visible())
        # A rollback also removes the earlier aggregates of the rounds that it reaches.
        rounds = set(map(identify_round, visible[-count:]))
        doomed = [record for record in visible if identify_round(record) in rounds]
        if admin.statistics().num_reversible >= len(visible) - visible.index(doomed[0]):
            return visible[-count].id, {record.id for record in doomed}
        world.release()
        world.wait_for_updates(admin, 5)
    raise AssertionError("the admin's node never has the deltas for a rollback")


def post_wrong_tickets(world: World, fault: Fault) -> None:
    """Show wrong tickets to a guest that reaches no aggregator. Restart it without a relay, and correct the page."""
    node = world.workers[fault.target]
    config = node.folder.read_config()
    right = world.posted_ticket.read_text()
    wrong = make_wrong_tickets(decode_ticket(right))
    name = list(wrong)[int(fault.position * len(wrong))]
    log_bytes = node.log_path.stat().st_size

    def has_reacted() -> bool:
        log = node.log_path.read_bytes()[log_bytes:].decode()
        return Code.PAGE_TICKET_UNUSABLE in log or Code.TICKET_CHANGED in log

    world.log(f"  the page has a wrong ticket: {name}")
    world.post(wrong[name])
    world.cut_off(node)
    world.wait(f"{node.name} takes or refuses the ticket", has_reacted)
    world.post(wrong["no relay"])
    world.wait(f"{node.name} gives up its relay", lambda: node.folder.read_ticket_relays() == "none")
    node.kill()
    world.restart(node)

    world.post(right)
    world.wait(f"{node.name} follows the corrected page", lambda: node.folder.read_ticket_relays() != "none")
    world.cut_off()
    assert node.folder.read_config() == config, f"a ticket has changed the options of {node.name}"


def restore_backups(world: World, fault: Fault) -> None:
    """Start a sealer, a member and a guest from old copies of their folders. The sealer is cut off, and so forks."""
    sealer = world.workers[fault.target]
    nodes = [sealer, world.workers["remote"], world.workers["unlucky"]]
    backups = world.root / "backups"
    for node in nodes:
        node.kill()
        shutil.copytree(node.folder.path, backups / node.name)
    in_backup = sealer.list_attempts()
    for node in nodes:
        node.launch()
    world.wait_until_up(*nodes)
    world.wait_for_updates(sealer, NUM_FORKED)
    world.wait_for_credit()

    world.settle()  # Nothing can save an update whose only copy is deleted.
    for node in nodes:
        node.kill()
        node.erase_folder()
        shutil.copytree(backups / node.name, node.folder.path, dirs_exist_ok=True)
    shutil.rmtree(backups)
    before_restore = sealer.list_attempts()
    world.cut_off(sealer)
    world.release()
    for node in nodes:
        node.launch()
    world.wait_until_up(*nodes)
    world.wait_for_updates(sealer, NUM_FORKED)
    _note_forks(world, sealer, before_restore - in_backup, sealer.list_attempts() - before_restore)
    world.cut_off()


def lose_disk(world: World, fault: Fault) -> None:
    """Recover the admin's node from its peers while a guest is absent. Then let the old PC return with its disk."""
    admin = world.workers["admin"]
    world.settle()
    delivered = admin.list_attempts()
    world.cut_off(admin)
    world.release()
    world.wait_for_updates(admin, NUM_FORKED)
    admin.kill()
    undelivered = admin.list_attempts() - delivered
    last_update = admin.acknowledged()[-1]
    old_pc = world.copy_machine(admin, "--no-train")
    admin.erase_folder()
    shutil.rmtree(os.environ[ADMIN_KEYS_VARIABLE])

    world.cut_off(world.workers["unlucky"])
    admin.launch_recovery(world.backup_file)
    world.wait("the run is back", lambda: admin.folder.has_genesis and not admin.folder.is_recovering)
    world.log("  the run is back")
    admin.kill()  # It has started to train, but not with the options of the soak.
    world.cut_off()
    world.restart(admin)
    world.wait_for_updates(admin, NUM_FORKED)
    _note_forks(world, admin, undelivered, admin.list_attempts() - undelivered - delivered)

    world.log("  the old PC returns")
    world.restart(old_pc)
    witness = world.workers["witness"]
    world.wait("the old PC delivers its updates", lambda: last_update in read_records(witness.folder.path))
    world.stop(old_pc)


def _note_forks(world: World, node: SoakNode, first: set[bytes], second: set[bytes]) -> None:
    """Note what a node has signed on two disks. Its own training and its aggregates are separate workers."""
    aggregates = {update for update in first | second if node.read_attempt(update).body.aggregate is not None}
    for fork in (Fork(first - aggregates, second - aggregates), Fork(first & aggregates, second & aggregates)):
        if fork.first and fork.second:
            world.forks.append(fork)


INJECTORS = {
    Kind.KILL: kill,
    Kind.PARTITION: partition,
    Kind.FULL_DISK: fill_disk,
    Kind.FLIPPED_BIT: flip_bit,
    Kind.ABSENT_ADMIN: remove_admin,
    Kind.LOST_SEALER: lose_sealer,
    Kind.BAN: ban,
    Kind.ROLLBACK: roll_back,
    Kind.WRONG_TICKET: post_wrong_tickets,
    Kind.OLD_BACKUP: restore_backups,
    Kind.LOST_DISK: lose_disk,
}
