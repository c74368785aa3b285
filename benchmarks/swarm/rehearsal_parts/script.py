"""What the organizer and the volunteers do, in the order of the guide, and the faults that they meet.

Each fault waits until it has had its effect, so a rehearsal in which one has none does not pass.
"""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.swarm.rehearsal_parts.installer import RELEASE
from benchmarks.swarm.rehearsal_parts.machines import Machine
from benchmarks.swarm.rehearsal_parts.world import Crowd, is_done, read_page
from spikemesh.notices import Code
from spikemesh.run.monitor.statistics import NodeStatistics
from spikemesh.swarm.codec import decode_ticket
from spikemesh.utils.system.process import usable_cores
from testbed.installer.host import Host

FIRST_BUDGET_SHARE = 0.6
RAISE_AT = 0.45
"""The organizer raises the first budget when this share of it is spent, which is before the learning rate decays."""
PARTITION_ROUNDS = 3


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What the organizer trains. `stories` has the three splits of the dataset, and `num_tokens` is the last budget."""

    preset: str
    round_s: float
    num_tokens: int
    stories: Path
    has_faults: bool = True


class Rehearsal:
    """Plays a plan once. The exported models end up in the world's output folder.

    Attributes:
        install_s: The time that the volunteers have spent on installing.
        final: The last statistics of the nodes that were running at the end, by the machine's name.
    """

    def __init__(self, world: Crowd, plan: Plan, host: Host) -> None:
        self.install_s = 0.0
        self.final: dict[str, NodeStatistics] = {}
        self._world = world
        self._plan = plan
        self._host = host
        self._site = world.server.home / "runs/open-site"
        self._page_path = self._site / "index.html"
        self._private_text = plan.stories / "valid.jsonl.gz"

    def play(self) -> None:
        world = self._world
        self._create_run()
        self._install()
        self._name_sealer()
        for guest in world.guests:
            if guest is not world.latecomer:
                self._join(guest)
        world.chores += [world.slow_down(world.slow), self._raise_budget()]
        if self._plan.has_faults:
            self._attack()
            self._leave()
            self._take_data_away()
            self._partition()
        self._finish()
        self._export()

    def _read_page(self) -> dict[str, Any]:
        """Return what the page shows to a visitor."""
        return read_page(self._page_path)

    def _join(self, guest: Machine) -> None:
        """Join by the site's ticket, because the host on loopback is outside the emulated network."""
        commands = self._read_page()["commands"]
        guest.start_node(" ".join(["spikemesh", "join", commands["ticket"], *commands["join_options"]]))

    def _wait_for_share(self, share: float) -> None:
        """Spread the faults over a long run. In a short one, each follows the last at once."""
        world = self._world
        world.wait(f"{share:.0%} of the tokens are trained", lambda: world.num_tokens >= share * self._plan.num_tokens)

    # --- Setting up

    def _create_run(self) -> None:
        world = self._world
        budget = round(FIRST_BUDGET_SHARE * self._plan.num_tokens)
        data = " ".join(f"--data {url}" for url in world.data_server.urls)
        model = f"--preset {self._plan.preset} --set outer.round_s={self._plan.round_s}"
        run = f"--public {model} --tokens {budget} {data}"
        swarm = f"--workers {len(world.guests)} --sealers {len(world.sealers)} --link 1000/1000 --tokens-per-s 1000"
        world.server.run(f"spikemesh plan {run} {swarm}")
        world.server.run(
            f"spikemesh init runs/open {run} --name {self._plan.preset} --eval-data {self._private_text} "
            f"--relay {world.relay.url} --wheels {self._host.folder / RELEASE}"
        )
        shutil.copytree(self._site, self._host.folder / "site", dirs_exist_ok=True)
        world.server.start_node("spikemesh join runs/open --bind 0.0.0.0:4433 --link 1000/1000")
        world.wait_for(world.server, "is a sealer", lambda stats: stats.pooling)

    def _install(self) -> None:
        start_s = time.monotonic()
        commands = self._read_page()["commands"]
        by_system = {system["name"]: system["command"] for system in commands["systems"]}

        def install(machine: Machine) -> None:
            command = by_system[machine.system].replace(commands["url_placeholder"], f"{self._host.url}/site/")
            machine.install(command, self._host.variables)
            self._world.log(f"{machine.name} has installed")

        with ThreadPoolExecutor(usable_cores()) as pool:
            list(pool.map(install, [*self._world.guests, self._world.alice]))
        self.install_s = time.monotonic() - start_s

    def _name_sealer(self) -> None:
        world = self._world
        ticket = world.server.run("spikemesh admin invite runs/open alice").strip()
        world.alice.start_node(
            f"spikemesh join {ticket} --no-train --link 1000/1000 --eval-data {self._private_text} "
            "--allow-private-addresses"
        )
        world.wait_for(world.alice, "has joined", lambda stats: stats.num_peers)
        key = re.search(r"^node +(\w+)", world.alice.run("spikemesh status"), re.MULTILINE)[1]
        world.server.run(f"spikemesh admin sealer runs/open {key}")
        world.wait_for(world.alice, "is a sealer", lambda stats: stats.pooling)

    def _raise_budget(self) -> Iterator[None]:
        world = self._world
        while world.num_tokens < RAISE_AT * FIRST_BUDGET_SHARE * self._plan.num_tokens:
            yield
        world.server.run(f"spikemesh admin steer runs/open --tokens {self._plan.num_tokens}")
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
            screened = [guest for sealer in world.sealers for guest in sealer.read_statistics().pooling.screened]
            return any(guest.id == key and guest.reason == "low reputation" for guest in screened)

        world.wait("a sealer screens the attacker out", is_screened_out)
        world.server.run("spikemesh admin members runs/open")
        world.server.run(f"spikemesh admin ban runs/open {key} --yes")
        world.wait_for(world.attacker, "is banned", lambda stats: stats.role == "banned")
        world.attacker.kill_node()

    def _leave(self) -> None:
        world = self._world
        self._wait_for_share(0.2)
        world.quitter.kill_node()
        world.commuter.stop_node()
        world.log("quitter is killed, and commuter has stopped")

    def _take_data_away(self) -> None:
        """The other workers have the small dataset in their caches, so only a newcomer notices."""
        world = self._world
        world.data_server.stop()
        self._join(world.latecomer)
        world.wait_for(world.latecomer, "waits for the data server", _is_waiting_for_data)
        world.data_server.start()
        self._wait_for_share(0.3)
        world.commuter.start_node("spikemesh join")

    def _partition(self) -> None:
        """Split the sealers until the guests on each side have trained for some rounds."""
        world = self._world
        self._wait_for_share(0.4)
        sides = {world.server: world.commuter, world.alice: world.steady}
        world.split(world.alice, world.steady, world.slow)
        world.log("the network is split")
        goals = {guest: _count_credited(guest) + PARTITION_ROUNDS for guest in sides.values()}
        world.wait("both sides have trained", lambda: all(_count_credited(guest) >= goals[guest] for guest in goals))
        world.server.run("spikemesh status runs/open")
        world.split()
        for sealer in sides:
            world.wait_for(sealer, "has averaged the two sides", lambda stats: stats.num_averaged)

    # --- Finishing

    def _finish(self) -> None:
        world = self._world

        def has_finished() -> bool:
            self.final = {machine.name: machine.read_statistics() for machine in world.running}
            server = self.final["server"]
            guests = [self.final[guest.name] for guest in world.guests if guest.is_running]
            is_scored = any(point.digest == server.digest for point in server.validation_curve)
            is_spent = server.num_tokens >= self._plan.num_tokens
            if not (is_spent and is_scored and all(map(is_done, guests))):
                return False
            return len({stats.set_digest for stats in self.final.values()}) == 1

        world.wait("the budget is spent, and all nodes have the same updates", has_finished)
        world.server.run("spikemesh admin members runs/open")
        for machine in world.running:
            if machine is not world.server:
                machine.stop_node()

    def _export(self) -> None:
        world = self._world
        test = self._plan.stories / "test.jsonl.gz"
        world.server.run(f"spikemesh eval runs/open --data {test}")
        world.server.run(f"spikemesh export runs/open -o {world.output}/model.safetensors --quantize int8")
        world.server.run(f"spikemesh export runs/open -o {world.output}/model --format hf --data {test}")
        world.server.stop_node("spikemesh stop runs/open")
        shutil.copytree(world.server.home / "runs/open", world.output / "run")
        shutil.copy(self._page_path, world.output)
        self._check_page()
        world.log("the model is exported")

    def _check_page(self) -> None:
        page = self._read_page()
        assert page["public"]["num_tokens"] == self.final["server"].num_tokens, "the page lacks the end of the run"
        ticket = decode_ticket(page["commands"]["ticket"])
        assert ticket.invite is None, "the page has an invite"
        published = self._page_path.read_text() + repr(ticket)
        for machine in (self._world.alice, *self._world.guests):
            assert machine.host.public not in published, f"the page has the address of {machine.name}"


def _count_credited(guest: Machine) -> int:
    stats = guest.read_statistics()
    return 0 if stats is None or stats.guest is None else stats.guest.num_credited_updates


def _is_waiting_for_data(stats: NodeStatistics) -> bool:
    reason = stats.worker and stats.worker.pause_reason
    return reason is not None and reason.code == Code.PAUSED_FOR_DATA
