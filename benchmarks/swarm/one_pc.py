"""Play the organizer's free path with real processes: one home PC, a site that is uploaded once, and four guests.

Each machine is behind its own emulated NAT, and types only commands of the guides. The sealer is away for ten rounds
twice, first suspended and then killed, and returns with another address each time. One guest arrives meanwhile. The
organizer then sets a rate that is far too high, follows the advice of `status`, and replaces the dataset.

It takes about ten minutes, and needs root, iproute2 and nftables. All machines use this clone, so `rehearsal` is what
covers installing. The logs stay in build/one_pc.
"""

from __future__ import annotations

import argparse
import gzip
import re
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks import ROOT
from benchmarks.common.report import Report
from benchmarks.swarm.rehearsal_parts.machines import Machine, PreinstalledMachine, Server
from benchmarks.swarm.rehearsal_parts.world import World, is_done, read_page
from spikemesh.lm.presets import load_preset
from spikemesh.notices import Code
from spikemesh.run.admin.credits import KEY_DIGITS
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.divergence import find_divergence
from spikemesh.swarm.roles.submitter import POLLS_PER_ROUND
from spikemesh.utils.system.process import treat_termination_as_interrupt
from testbed.network.lab import find_missing_requirement
from testbed.network.servers import serve_on_loopback

OUTPUT = ROOT / "build" / "one_pc"
PRESET = "nano"
ROUND_S = 8.0
"""The default rounds would leave each guest only a few steps, because all nodes share one small machine."""
AWAY_ROUNDS = 10
RATE_FACTOR = 100
FIRST_BUDGET = "20M"
LAST_BUDGET_FACTOR = 1.4
"""The organizer finally lowers the budget to this many times the tokens so far."""
START = "spikemesh join runs/open --link 100/20"


class Homes(World):
    """The organizer's PC and four guests. The emulated relay stands in for the public ones."""

    def __init__(self, stack: ExitStack, data_files: list[Path]) -> None:
        super().__init__(stack, OUTPUT, data_files)
        self.server = Server(self.lab.host("organizer", nat=True), OUTPUT / "organizer", OUTPUT)
        self.sealers = [self.server]
        self.guests = []
        self.uploaded = OUTPUT / "uploaded"
        for name in ("ann", "ben", "cat", "latecomer"):
            host = self.lab.host(name, nat=True)
            self.guests.append(PreinstalledMachine(host, OUTPUT / name, OUTPUT))
            self.url = serve_on_loopback(stack, host, self.uploaded)
        for machine in (self.server, *self.guests):
            machine.variables["SPIKEMESH_PUBLIC_RELAYS"] = self.relay.url
        self.split()

    def join(self, guest: Machine) -> None:
        options = read_page(self.uploaded / "index.html")["commands"]["join_options"]
        guest.start_node(" ".join(["spikemesh", "join", self.url, *options]))

    def wait_for_credit(self, guests: list[Machine], num_updates: int) -> dict[Machine, int]:
        """Wait until each guest has that many more updates in pools. Return its uncredited tokens at that moment."""
        goals = {guest: count_credited(guest) + num_updates for guest in guests}
        uncredited = {}

        def has_all() -> bool:
            for guest, goal in goals.items():
                if guest not in uncredited and count_credited(guest) >= goal:
                    stats = guest.read_statistics()
                    uncredited[guest] = stats.worker.num_tokens - stats.num_own_tokens
            return len(uncredited) == len(goals)

        self.wait(f"{len(guests)} guests have {num_updates} more updates in pools", has_all)
        return uncredited


def count_credited(guest: Machine) -> int:
    stats = guest.read_statistics()
    return 0 if stats is None else stats.num_own_updates


def split_stories(stories: Path) -> list[Path]:
    """Write two datasets of different sizes, which share no story."""
    lines = gzip.decompress((stories / "train.jsonl.gz").read_bytes()).splitlines(keepends=True)
    cut = 2 * len(lines) // 3
    paths = [OUTPUT / "first.jsonl", OUTPUT / "second.jsonl"]
    paths[0].write_bytes(b"".join(lines[:cut]))
    paths[1].write_bytes(b"".join(lines[cut:]))
    return paths


def start(world: Homes) -> None:
    run = f"--public --preset {PRESET} --tokens {FIRST_BUDGET} --set outer.round_s={ROUND_S}"
    world.server.run(f"spikemesh plan {run} --workers 4 --link 100/20")
    world.server.run(
        f"spikemesh init runs/open {run} --data {world.data_server.urls[0]} --name Stories --organizer Ada "
        "--contact ada@example.org --license MIT --purpose Rehearsing --source-url https://example.org/code"
    )
    shutil.copytree(world.server.home / "runs/open-site", world.uploaded)
    world.server.start_node(START)
    for guest in world.guests[:-1]:
        world.join(guest)
    world.wait_for_credit(world.guests[:-1], 4)


def go_away(world: Homes, report: Report, name: str, leave: Callable[[], None], come_back: Callable[[], None]) -> None:
    """Take the sealer away around the end of a round. Whether its batch has been published depends on timing."""
    guests = [guest for guest in world.guests if guest.is_running]
    world.wait_for_credit(guests, 1)
    old_tokens = {guest: guest.read_statistics().num_own_tokens for guest in guests}
    before = world.wait_for_credit(guests, 2)
    round_tokens = {guest: (guest.read_statistics().num_own_tokens - old_tokens[guest]) / 2 for guest in guests}
    world.wait_for(world.server, "holds a full batch", lambda stats: stats.pooling.num_queued == len(guests))
    time.sleep(ROUND_S / POLLS_PER_ROUND)  # A guest deletes its copy after the next receipt.

    leave()
    end_s = time.monotonic() + AWAY_ROUNDS * ROUND_S
    if not world.guests[-1].is_running:
        world.join(world.guests[-1])
    world.wait(f"the sealer was {name} for {AWAY_ROUNDS} rounds", lambda: time.monotonic() > end_s)
    pauses = [guest.read_statistics().worker.pause_reason for guest in guests]
    num_paused = sum(pause is not None and pause.code is Code.PAUSED_FOR_SEALER for pause in pauses)
    report.at_least(f"{name}.paused", num_paused, "guests", target=len(guests), note="at the end of the absence")

    world.lab.change_address(world.server.host)
    come_back()
    world.wait_for_credit(world.guests, 2)
    report.record(f"{name}.resuming", time.monotonic() - end_s, "s", note="until all four have two more updates")
    after = world.wait_for_credit(guests, 2)
    lost_rounds = max((after[guest] - before[guest]) / round_tokens[guest] for guest in guests)
    report.at_most(f"{name}.lost", lost_rounds, "rounds", target=2, note="the most trained tokens without credit")


def repair_rate(world: Homes, report: Report) -> None:
    server = world.server
    server.run(f"spikemesh admin steer runs/open --lr {RATE_FACTOR * load_preset(PRESET).train.learning_rate} --yes")
    start_s = time.monotonic()
    stats = world.wait_for(server, "warns of the rate", find_divergence)
    report.record("rate.warning", (time.monotonic() - start_s) / ROUND_S, "rounds", note=find_divergence(stats).text)
    status = server.run("spikemesh status runs/open")
    for command in re.findall(r"`(spikemesh admin (?:steer|rollback) [^`]*)`", status):
        server.run(f"{command} --yes")
    for guest in world.guests:
        stats = world.wait_for(guest, "has the rollback", lambda stats: stats.num_removed)
    report.record("rate.removed", stats.num_removed, "pools", note="by the rollback")
    world.wait_for_credit(world.guests, 2)


def replace_dataset(world: Homes, report: Report) -> None:
    old_bytes = world.guests[0].read_statistics().dataset.num_bytes
    world.server.run(f"spikemesh admin steer runs/open --data {world.data_server.urls[1]} --yes")
    start_s = time.monotonic()
    for guest in world.guests:
        world.wait_for(
            guest,
            "trains on the new dataset",
            lambda stats: stats.dataset.num_bytes != old_bytes and stats.dataset.num_tokens,
        )
    report.at_most(
        "dataset.following", (time.monotonic() - start_s) / ROUND_S, "rounds", target=2, note="until the last guest"
    )


def finish(world: Homes, report: Report) -> None:
    server = world.server
    server.run(f"spikemesh admin steer runs/open --tokens {round(LAST_BUDGET_FACTOR * world.num_tokens)}")
    for guest in world.guests:
        world.wait_for(guest, "has finished", is_done)
    stats = world.wait_for(
        server, "has scored the model", lambda stats: stats.validation_curve[-1].digest == stats.digest
    )
    for guest in world.guests:
        world.wait_for(guest, "has all records", lambda own: own.set_digest == server.read_statistics().set_digest)
    final = [machine.read_statistics() for machine in world.running]
    for guest in world.guests:
        guest.stop_node()
    server.stop_node("spikemesh stop runs/open")

    report.at_most("digests", len({node.digest for node in final}), "digests", target=1, note="among five nodes")
    report.at_most("guest_starts", max(node.num_starts for node in final[1:]), "starts", target=1, note="the most")
    good_tokens = stats.changes[0].num_tokens
    earlier = min(point.bits_per_byte for point in stats.validation_curve if point.num_tokens <= good_tokens)
    report.record("loss.before_steering", earlier, "bits per byte", note="validation")
    report.at_most(
        "loss.final", stats.validation_curve[-1].bits_per_byte, "bits per byte", target=earlier, note="validation"
    )

    # Add up the pools that count, independently of the totals from which the page is made.
    records = read_records(server.home / "runs/open")
    expected = Counter[str]()
    for record in records.iter_newest(len(records)):
        expected.update({entry.key.hex()[:KEY_DIGITS]: entry.num_tokens for entry in record.body.pool})
    workers = read_page(server.home / "runs/open-site/index.html")["public"]["workers"]
    num_correct = sum(worker["num_tokens"] == expected[worker["key"]] for worker in workers)
    report.at_least("credited", num_correct, "guests", target=len(world.guests), note="exactly, on the page")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stories", type=Path, default=Path("build/data/tinystories"), help="default: %(default)s")
    report = Report(__file__, parser=parser, silent=True)
    if not (report.arguments.stories / "train.jsonl.gz").is_file():
        parser.error("--stories must be a folder with the file train.jsonl.gz")
    if missing := find_missing_requirement():
        sys.exit(f"This benchmark cannot run, because this machine {missing}.")
    treat_termination_as_interrupt()  # The emulated network and its processes are then removed.
    shutil.rmtree(OUTPUT, ignore_errors=True)
    OUTPUT.mkdir(parents=True)

    with ExitStack() as stack:
        world = Homes(stack, split_stories(report.arguments.stories))
        server = world.server
        start(world)
        suspend = partial(server.signal_node, signal.SIGSTOP)
        wake = partial(server.signal_node, signal.SIGCONT)
        go_away(world, report, "suspended", suspend, wake)
        go_away(world, report, "killed", server.kill_node, partial(server.start_node, START))
        repair_rate(world, report)
        replace_dataset(world, report)
        finish(world, report)
    return report.finish()
