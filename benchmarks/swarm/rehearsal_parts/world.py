"""The machines of a rehearsal and the network between them."""

from __future__ import annotations

import json
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.swarm.rehearsal_parts.data_server import DataServer
from benchmarks.swarm.rehearsal_parts.machines import Attacker, Flooder, GpuMachine, Machine, Organizer, WindowsMachine
from spikemesh.run.monitor.statistics import NodeStatistics
from testbed.installer.windows_user import install_programs
from testbed.network.lab import Lab, both_ways
from testbed.network.servers import RelayProcess, serve_on_loopback

POLL_S = 0.25
STALL_S = 900.0
"""A wait fails if its condition does not hold after this long without any progress of the run."""
LOSS = 0.01
DELAY_S = 0.01
FROZEN_POLLS = 4
AWAKE_POLLS = 2


class World:
    """A network with a relay, a data server, two aggregators, seven guests and a flooder.

        organizer   The first aggregator, which also publishes the page.
        alice       The second aggregator, which comes later.
        windows     A guest under Wine, if `has_wine`.
        steady      A guest that trains from start to end.
        slow        A guest that is frozen for two thirds of the time.
        attacker    An approved guest that becomes established, and then reverses its updates.
        commuter    A guest on the stand-in for a GPU that stops, and comes back.
        quitter     A guest that is killed, and never comes back.
        latecomer   A guest that applies during a flood, while the data server is down.
        flooder     One process whose many keys apply, and offer noise.

    All but Alice and the flooder are behind NATs. Everything that the world starts ends with `stack`. The home folders
    are in `cache`, and all results are in `output`.
    """

    def __init__(
        self, stack: ExitStack, cache: Path, output: Path, data_files: Sequence[Path], *, has_wine: bool
    ) -> None:
        self.output = output
        self._start_s = time.monotonic()
        self.lab = stack.enter_context(Lab())
        self.relay = RelayProcess(self.lab.host("relay"))
        self.relay.start()
        stack.callback(self.relay.kill)
        self.data_server = DataServer(self.lab.host("data"), data_files)
        self.data_server.start()
        stack.callback(self.data_server.stop)
        self.chores: list[Iterator[None]] = []

        def add_host(name: str, *, nat: bool = True) -> tuple[object, ...]:
            return self.lab.host(name, nat=nat), cache / "homes" / name, output

        self.organizer = Organizer(*add_host("organizer"))
        self.alice = Machine(*add_host("alice", nat=False))
        if has_wine:
            self.windows = WindowsMachine(*add_host("windows"), install_programs(cache / "windows-programs"))
        else:
            self.windows = Machine(*add_host("linux"))
        self.steady = Machine(*add_host("steady"))
        self.slow = Machine(*add_host("slow"))
        self.attacker = Attacker(*add_host("attacker"))
        self.commuter = GpuMachine(*add_host("commuter"))
        self.quitter = Machine(*add_host("quitter"))
        self.latecomer = Machine(*add_host("latecomer"))
        self.flooder = Flooder(*add_host("flooder", nat=False))
        self.aggregators = [self.organizer, self.alice]
        self.guests = [self.windows, self.steady, self.slow, self.attacker, self.commuter, self.quitter, self.latecomer]

        for machine in (*self.aggregators, *self.guests, self.flooder):
            machine.variables["SPIKEMESH_PUBLIC_RELAYS"] = self.relay.url
        # A page needs HTTPS unless it is on loopback, so each guest has its own server of the uploaded site.
        self.uploaded_site = output / "site"
        for guest in self.guests:
            self.site_url = serve_on_loopback(stack, guest.host, self.uploaded_site)
        self.split()

    @property
    def running(self) -> list[Machine]:
        return [machine for machine in (*self.aggregators, *self.guests) if machine.is_running]

    @property
    def num_tokens(self) -> int:
        """The run's progress, as the organizer sees it."""
        stats = self.organizer.read_statistics()
        return 0 if stats is None else stats.num_tokens

    def log(self, text: str) -> None:
        line = f"{time.monotonic() - self._start_s:6.0f} s {self.num_tokens:>12,} tokens  {text}\n"
        sys.stderr.write(line)
        with (self.output / "rehearsal.log").open("a") as file:
            file.write(line)

    def split(self, *side: Machine) -> None:
        """Cut these machines off from the others and from the relay, but not from the data. Reconnect all others."""
        others = [machine.host for machine in (*self.aggregators, *self.guests) if machine not in side]
        pairs = both_ways([machine.host for machine in side], [*others, self.lab.hosts["relay"]])
        self.lab.set_faults(loss=LOSS, delay_s=DELAY_S, cut=pairs)

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Wait for `condition`, and advance each chore at every poll.

        Raises:
            RuntimeError: If a node exits by itself.
            TimeoutError: If the run makes no progress for `STALL_S`.
        """
        most_tokens = -1
        while not condition():
            if self.num_tokens > most_tokens:
                most_tokens = self.num_tokens
                deadline_s = time.monotonic() + STALL_S
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"this did not happen: {what}. The logs are in {self.output}")
            time.sleep(POLL_S)
            for machine in (*self.running, self.flooder):
                machine.check_node()
            for chore in self.chores:
                next(chore, None)
        self.log(what)

    def wait_for(self, machine: Machine, what: str, condition: Callable[[NodeStatistics], object]) -> NodeStatistics:
        """Wait until the statistics of a node meet `condition`, and return them."""

        def holds() -> bool:
            stats = machine.read_statistics()
            return stats is not None and bool(condition(stats))

        self.wait(f"{machine.name} {what}", holds)
        return machine.read_statistics()

    def slow_down(self, machine: Machine) -> Iterator[None]:
        """A chore that freezes a node again and again, until it has finished training."""
        while not is_done(machine.read_statistics()):
            machine.signal_node(signal.SIGSTOP)
            yield from [None] * FROZEN_POLLS
            machine.signal_node(signal.SIGCONT)
            yield from [None] * AWAKE_POLLS


def read_page(path: Path) -> dict[str, Any]:
    """Return what a run's page shows to a visitor."""
    state = re.search(r'<script[^>]*"application/json"[^>]*>(.*?)</script>', path.read_text(), re.DOTALL)
    return json.loads(state[1])


def is_done(stats: NodeStatistics | None) -> bool:
    return stats is not None and stats.worker is not None and stats.worker.state == "done"
