"""What the organizer and the volunteers do, in the order of the guide, and the faults that they meet.

Each fault waits until it has had its effect, so a rehearsal in which one has none does not pass.
"""

from __future__ import annotations

import re
import shutil
import signal
import time
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import tomli_w

from benchmarks.swarm.rehearsal_parts.installer import RELEASE
from benchmarks.swarm.rehearsal_parts.machines import GpuMachine, Machine
from benchmarks.swarm.rehearsal_parts.work import WorkMeter
from benchmarks.swarm.rehearsal_parts.world import World, is_done, read_page
from spikemesh.lm.presets import load_preset
from spikemesh.models.evaluation import evaluate
from spikemesh.notices import Code
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.swarm.codec import decode_ticket
from spikemesh.utils.system.process import usable_cores
from testbed.installer.host import Host

FIRST_BUDGET_SHARE = 0.6
RAISE_AT = 0.45
"""The organizer raises the first budget when this share of it is spent, which is before the learning rate decays."""
MIN_REJECTED = 3
"""Chance can fail an honest guest's update too, so the organizer bans only after this many."""
NUM_FLOOD_KEYS = 100
TRIAL_TOKENS = 50_000
APPLY_AT = "https://forum.example.org/t/123"
PARTITION_ROUNDS = 3
GROWN_ROUNDS = 3
SLEEP_S = 60.0
"""This is long enough for all connections to the sleeping aggregator to time out."""
RATE_FACTOR = 2 / 3


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What the organizer trains. `stories` has the three splits of the dataset, and `num_tokens` is the last budget."""

    preset: str
    num_tokens: int
    stories: Path


class Rehearsal:
    """Plays a plan once. The exported models end up in the world's output folder.

    Args:
        host: Where the volunteers install from. If it is None, they use this clone.

    Attributes:
        meters: What each guest has trained.
        final: The last statistics of the nodes that were running at the end, by the machine's name.
        grown: What the second run has measured.
    """

    def __init__(self, world: World, plan: Plan, host: Host | None) -> None:
        self.meters = {guest: WorkMeter(guest) for guest in world.guests}
        self.final: dict[str, NodeStatistics] = {}
        self.grown: dict[str, Any] = {}
        self._world = world
        self._plan = plan
        self._host = host
        self._site_name = ""  # The second run's page is in a subfolder of the first.

    def play(self) -> None:
        world = self._world
        self._try_alone()
        self._create_run()
        if self._host is not None:
            self._install()
        first_guests = [guest for guest in world.guests if guest is not world.latecomer]
        for guest in first_guests:
            self._join(guest)
        self._approve(*first_guests)
        world.chores += [world.slow_down(world.slow), self._raise_budget()]
        world.chores += [meter.watch() for meter in self.meters.values()]
        self._attack()
        self._leave()
        self._flood()
        self._sleep()
        self._change_rate()
        self._lose_disk()
        self._name_aggregator()
        self._partition()
        self._finish()
        self._export()
        world.chores.clear()
        self._grow()

    @property
    def _page_path(self) -> Path:
        return self._world.uploaded_site / self._site_name / "index.html"

    def _read_page(self) -> dict[str, Any]:
        """Return what the page shows to a visitor."""
        return read_page(self._page_path)

    def _read_ticket(self) -> str:
        return self._read_page()["commands"]["ticket"]

    def _join(self, guest: Machine) -> None:
        options = self._read_page()["commands"]["join_options"]
        guest.start_node(" ".join(["spikemesh", "join", self._world.site_url + self._site_name, *options]))

    def _wait_for_share(self, share: float) -> None:
        """Spread the faults over a long run. In a short one, each follows the last at once."""
        world = self._world
        world.wait(f"{share:.0%} of the tokens are trained", lambda: world.num_tokens >= share * self._plan.num_tokens)

    def _wait_for_credit(self, what: str, num_updates: int, guests: list[Machine] | None = None) -> None:
        """Wait until each of these guests, or else each running one, has that many more updates in aggregates."""
        guests = guests or [guest for guest in self._world.guests if guest.is_running]
        goals = {guest: _count_credited(guest) + num_updates for guest in guests}
        self._world.wait(what, lambda: all(_count_credited(guest) >= goal for guest, goal in goals.items()))

    # --- Setting up

    @property
    def _data_options(self) -> str:
        return " ".join(f"--data {url}" for url in self._world.data_server.urls)

    def _try_alone(self) -> None:
        world = self._world
        options = f"--preset {self._plan.preset} --tokens {TRIAL_TOKENS} {self._data_options}"
        world.organizer.run(f"spikemesh train runs/trial {options}")
        world.log("the organizer has trained a trial")

    def _create_run(self) -> None:
        world = self._world
        budget = round(FIRST_BUDGET_SHARE * self._plan.num_tokens)
        data = self._data_options
        run = f"--public --preset {self._plan.preset} --tokens {budget} --guests {len(world.guests)} --link 100/20"
        world.organizer.run(f"spikemesh plan {run} {data}")
        keys = world.organizer.home / ".config/spikemesh/admin-keys"
        older_backups = set(keys.glob("*.backup"))
        world.organizer.run(f"spikemesh init runs/open {run} {data} --name Stories --apply-at {APPLY_AT}")
        (backup,) = set(keys.glob("*.backup")) - older_backups
        shutil.copy(backup, world.output / "usb.backup")
        self._publish_site()
        world.organizer.start_node("spikemesh join runs/open")
        world.wait_for(world.organizer, "is an aggregator", lambda stats: stats.aggregator)

    def _publish_site(self, folder: str = "runs/open") -> None:
        """Write the site, and have the node publish it from now on. A copy stands in for the guide's rsync."""
        world = self._world
        wheels = "" if self._host is None else f"--wheels {self._host.folder / RELEASE}"
        world.organizer.run(
            f"spikemesh site {folder} --organizer Ada --contact ada@example.org "
            f"--license Apache-2.0 --purpose Rehearsing --source-url https://example.org/code {wheels}"
        )
        world.organizer.run(f'spikemesh site {folder} --publish "cp -a ./ {self._page_path.parent}"')

    def _install(self) -> None:
        shutil.copytree(self._world.uploaded_site, self._host.folder / "site", dirs_exist_ok=True)
        commands = self._read_page()["commands"]
        by_system = {system["name"]: system["command"] for system in commands["systems"]}

        def install(machine: Machine) -> None:
            command = by_system[machine.system].replace(commands["url_placeholder"], f"{self._host.url}/site/")
            machine.install(command, self._host.variables)
            self._world.log(f"{machine.name} has installed")

        guests = [guest for guest in self._world.guests if not isinstance(guest, GpuMachine)]
        with ThreadPoolExecutor(usable_cores()) as pool:
            list(pool.map(install, [*guests, self._world.alice]))

    def _approve(self, *guests: Machine) -> None:
        """Have these guests post what their terminals say, and the organizer paste the whole thread."""
        world = self._world
        thread = world.output / "thread.txt"
        for guest in guests:
            world.wait(f"{guest.name} shows its code", partial(_find_code, guest))
            with thread.open("a") as file:
                print(f"{guest.name} wrote: Count me in! {_find_code(guest)}", file=file)
        world.organizer.run(f"spikemesh admin approve runs/open --yes < {thread}")
        world.log("the organizer has approved the thread")

    # --- Steering

    def _name_aggregator(self) -> None:
        world = self._world
        self._wait_for_share(0.6)
        ticket = world.organizer.run("spikemesh admin invite runs/open alice").strip()
        world.alice.start_node(f"spikemesh join {ticket} --no-train --link 100/20 --allow-private-addresses")
        world.wait_for(world.alice, "has joined", lambda stats: stats.num_peers)
        key = re.search(r"^node +(\w+)", world.alice.run("spikemesh status"), re.MULTILINE)[1]
        world.organizer.run(f"spikemesh admin aggregator runs/open {key}")
        world.wait_for(world.alice, "is an aggregator", lambda stats: stats.aggregator)
        world.organizer.run("spikemesh site runs/open")

    def _change_rate(self) -> None:
        world = self._world
        self._wait_for_share(0.5)
        num_changes = len(world.organizer.read_statistics().changes)
        rate = RATE_FACTOR * load_preset(self._plan.preset).train.learning_rate
        world.organizer.run(f"spikemesh admin steer runs/open --lr {rate:.3g}")
        world.wait_for(world.steady, "has the lower learning rate", lambda stats: len(stats.changes) > num_changes)

    def _raise_budget(self) -> Iterator[None]:
        world = self._world
        while world.num_tokens < RAISE_AT * FIRST_BUDGET_SHARE * self._plan.num_tokens:
            yield
        world.organizer.run(f"spikemesh admin steer runs/open --tokens {self._plan.num_tokens}")
        world.log("the organizer has raised the budget")

    # --- Faults

    def _attack(self) -> None:
        world = self._world
        key = world.wait_for(
            world.attacker, "is established", lambda stats: stats.guest and stats.guest.is_established
        ).id
        self._wait_for_share(0.1)
        world.attacker.attack()

        def is_screened_out() -> bool:
            screened = world.organizer.read_statistics().aggregator.screened
            return any(
                guest.id == key and guest.is_current and guest.num_rejected >= MIN_REJECTED for guest in screened
            )

        world.wait("an aggregator screens the attacker out", is_screened_out)
        world.organizer.run("spikemesh admin members runs/open")
        world.organizer.run(f"spikemesh admin ban runs/open {key} --yes")
        world.wait_for(world.attacker, "is banned", lambda stats: stats.role == "banned")
        world.attacker.kill_node()

    def _leave(self) -> None:
        world = self._world
        self._wait_for_share(0.2)
        world.quitter.kill_node()
        world.commuter.stop_node()
        world.log("quitter is killed, and commuter has stopped")

    def _flood(self) -> None:
        """Have one volunteer apply among many keys. Only it notices the data server, because the others have caches."""
        world = self._world
        world.flooder.attack(self._read_ticket(), NUM_FLOOD_KEYS)
        world.wait_for(world.organizer, "is flooded", lambda stats: stats.aggregator.num_applicants >= NUM_FLOOD_KEYS)
        world.data_server.stop()
        self._join(world.latecomer)
        self._approve(world.latecomer)
        world.wait("latecomer says that it lacks data", lambda: "cannot read" in world.latecomer.log_path.read_text())
        world.data_server.start()
        self._wait_for_credit("all guests have got credit during the flood", 1)
        world.flooder.kill_node()
        self._wait_for_share(0.3)
        world.commuter.start_node("spikemesh join")

    def _sleep(self) -> None:
        """Suspend the only aggregator, and wake it with another address."""
        world = self._world
        self._wait_for_share(0.35)
        world.organizer.signal_node(signal.SIGSTOP)
        end_s = time.monotonic() + SLEEP_S
        world.wait_for(world.steady, "waits for the aggregator", partial(_is_paused, Code.PAUSED_FOR_AGGREGATOR))
        world.wait("the aggregator wakes up", lambda: time.monotonic() > end_s)
        world.lab.change_address(world.organizer.host)
        world.organizer.signal_node(signal.SIGCONT)
        self._wait_for_credit("all guests have resumed", 2)

    def _lose_disk(self) -> None:
        """Lose the only aggregator, and get the run back from its guests at another address."""
        world = self._world
        self._wait_for_share(0.55)
        known = world.steady.read_statistics()
        world.organizer.kill_node()
        world.organizer.delete_nodes_and_keys()
        world.log("the organizer's disk is lost")
        world.lab.change_address(world.organizer.host)
        world.organizer.start_node(f"spikemesh recover {world.output}/usb.backup runs/open --yes")
        recovered = world.wait_for(world.organizer, "has recovered the run", lambda stats: stats.aggregator)
        assert recovered.num_tokens >= known.num_tokens, "the recovered run lacks some credit"
        assert recovered.num_decisions >= known.num_decisions, "the recovered run lacks some decisions"
        self._publish_site()
        self._wait_for_credit("all guests have resumed", 2)

    def _partition(self) -> None:
        """Split the aggregators until the guests on each side have trained for some rounds."""
        world = self._world
        self._wait_for_share(0.7)
        world.split(world.alice, world.steady, world.slow)
        world.log("the network is split")
        self._wait_for_credit("both sides have trained", PARTITION_ROUNDS, [world.commuter, world.steady])
        world.split()
        for aggregator in world.aggregators:
            world.wait_for(
                aggregator, "has merged the two sides", lambda stats: stats.num_averaged or stats.num_discarded
            )

    # --- Finishing

    def _finish(self) -> None:
        world = self._world

        def has_finished() -> bool:
            self.final = {machine.name: machine.read_statistics() for machine in world.running}
            organizer = self.final["organizer"]
            guests = [self.final[guest.name] for guest in world.guests if guest.is_running]
            is_scored = any(point.digest == organizer.digest for point in organizer.validation_curve)
            is_spent = organizer.num_tokens >= self._plan.num_tokens
            if not (is_spent and is_scored and all(map(is_done, guests))):
                return False
            return len({stats.set_digest for stats in self.final.values()}) == 1

        world.wait("the budget is spent, and all nodes have the same updates", has_finished)
        assert world.commuter.has_used_card, "no guest has trained on the GPU"
        world.organizer.run("spikemesh admin members runs/open")
        for machine in world.running:
            if machine is not world.organizer:
                machine.stop_node()

    def _export(self) -> None:
        world = self._world
        test = self._plan.stories / "test.jsonl.gz"
        world.organizer.run(f"spikemesh eval runs/open --data {test}")
        world.organizer.run(f"spikemesh export runs/open -o {world.output}/model.safetensors --quantize int8")
        world.organizer.run(f"spikemesh export runs/open -o {world.output}/model --format hf --data {test}")
        world.organizer.stop_node("spikemesh stop runs/open")
        shutil.copytree(world.organizer.home / "runs/open", world.output / "run")
        self._check_page()
        world.log("the model is exported")

    def _grow(self) -> None:
        """Continue with twice the blocks, all dense. Two volunteers follow the new page, and need no new approval."""
        world = self._world
        organizer = world.organizer
        preset = tomllib.loads(organizer.run(f"spikemesh init --show {self._plan.preset}"))
        preset["model"] |= {"num_layers": 2 * preset["model"]["num_layers"], "density": 1.0}
        (organizer.home / "deeper.toml").write_text(tomli_w.dumps(preset))
        organizer.run(
            f"spikemesh init runs/larger --from runs/open --preset deeper.toml --tokens {self._plan.num_tokens}"
        )
        for name, folder in (("old_loss", "runs/open"), ("first_loss", "runs/larger")):
            self.grown[name] = evaluate(organizer.home / folder, self._plan.stories / "test.jsonl.gz").bits_per_byte

        old_id = self.final["organizer"].run_id
        self._site_name = "larger/"
        self._publish_site("runs/larger")
        organizer.start_node("spikemesh join runs/larger")
        world.wait_for(organizer, "runs the larger model", lambda stats: stats.run_id != old_id and stats.aggregator)
        world.wait("the new page is up", self._page_path.exists)
        guests = [world.steady, world.latecomer]
        for guest in guests:
            self._join(guest)
            world.wait_for(guest, "has joined the larger run", lambda stats: stats.run_id != old_id)
        self._wait_for_credit("both have trained it", GROWN_ROUNDS, guests)

        organizer.run("spikemesh admin members runs/larger")
        for guest in guests:
            guest.run(f"spikemesh pause {guest.find_node()}")
        nodes = [organizer, *guests]

        def have_same_updates() -> bool:
            final = [node.read_statistics() for node in nodes]
            self.grown["digests"] = [stats.digest for stats in final]
            self.grown["parameters"] = final[0].num_parameters
            return len({stats.set_digest for stats in final}) == 1

        world.wait("all nodes have the same updates", have_same_updates)
        for node in reversed(nodes):
            node.stop_node(f"spikemesh stop {node.find_node()}")

    def _check_page(self) -> None:
        page = self._read_page()
        assert page["public"]["num_tokens"] == self.final["organizer"].num_tokens, "the page lacks the end of the run"
        assert page["public"]["needs_approval"], "the run is open"
        ticket = decode_ticket(self._read_ticket())
        assert ticket.invite is None, "the page has an invite"
        published = self._page_path.read_text() + repr(ticket)
        for machine in (*self._world.aggregators, *self._world.guests):
            assert machine.host.public not in published, f"the page has the address of {machine.name}"


def _find_code(guest: Machine) -> str | None:
    match = re.search(r"\w{4}-\w{4}-\w{4}-\w{4}", guest.log_path.read_text(errors="replace"))
    return match and match[0]


def _count_credited(guest: Machine) -> int:
    stats = guest.read_statistics()
    return 0 if stats is None or stats.guest is None else stats.guest.num_credited_updates


def _is_paused(code: Code, stats: NodeStatistics) -> bool:
    reason = stats.worker and stats.worker.pause_reason
    return reason is not None and reason.code == code
