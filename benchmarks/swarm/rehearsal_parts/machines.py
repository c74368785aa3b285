"""The computers of the rehearsal. Each has its own home folder and its own host in the emulated network."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.swarm.rehearsal_parts.guide import require_in_guide
from spikemesh.run.monitor.statistics import STATUS_NAME, NodeStatistics, read_statistics
from spikemesh.swarm.clock import NICENESS
from testbed.cuda.card import FOLDER as STAND_IN
from testbed.cuda.card import RTX_3060_TI, Card
from testbed.hang import HANG_S
from testbed.installer import windows
from testbed.installer.windows_user import WindowsUser
from testbed.network.lab import Host

INSTALL_TIMEOUT_S = 4 * HANG_S
SHARED_VARIABLES = {"SPIKEMESH_PUBLIC_RELAYS": "none", "SPIKEMESH_POWER": "mains", "OMP_NUM_THREADS": "1"}
"""All machines are really one, so each gets a single thread."""


class Machine:
    """A Linux computer. Whatever is typed into it goes to `log_path`, with its output.

    It uses the spikemesh of this clone until it has installed its own.

    `home` is kept between rehearsals, because installing again is then fast. Its nodes and keys are deleted.
    """

    system = "Linux"
    nodes_folder = ".local/share/spikemesh/nodes"

    def __init__(self, host: Host, home: Path, log_folder: Path) -> None:
        self.host = host
        self.home = home
        self.log_path = log_folder / f"{host.name}.log"
        self.variables: dict[str, str] = {}
        self._has_installed = False
        self._node: subprocess.Popen[bytes] | None = None
        self.delete_nodes_and_keys()
        home.mkdir(parents=True, exist_ok=True)

    @property
    def name(self) -> str:
        return self.host.name

    @property
    def is_running(self) -> bool:
        return self._node is not None

    def delete_nodes_and_keys(self) -> None:
        for name in (self.nodes_folder, ".config"):
            shutil.rmtree(self.home / name, ignore_errors=True)

    def install(self, command: str, mirror_variables: Mapping[str, str]) -> None:
        """Type the install command. It runs outside the emulated network, because it downloads from loopback."""
        self._has_installed = True
        self._wait_for_success(self._spawn(command, [], mirror_variables), INSTALL_TIMEOUT_S)

    def run(self, line: str) -> str:
        """Type a command of the guide, wait for it, and return its output."""
        require_in_guide(line)
        process = self._spawn(line, self.host.prefix, {}, stdout=subprocess.PIPE)
        return self._wait_for_success(process, HANG_S)

    def start_node(self, line: str) -> None:
        """Type a command of the guide that starts a node, and leave it running."""
        require_in_guide(line)
        self._node = self._spawn(self._replace_program(line), self.host.prefix, {})

    def stop_node(self, line: str = "spikemesh stop") -> None:
        self.run(line)
        self._wait_for_success(self._node, HANG_S)
        self._node = None

    def kill_node(self) -> None:
        self.signal_node(signal.SIGKILL)
        self._node.wait()
        self._node = None

    def signal_node(self, number: signal.Signals) -> None:
        os.killpg(self._node.pid, number)

    def check_node(self) -> None:
        """Raise `RuntimeError` if the node has exited by itself."""
        if self._node is not None and self._node.poll() is not None:
            raise RuntimeError(f"{self.name} has exited with code {self._node.returncode}; see {self.log_path}")

    def find_node(self) -> Path | None:
        """Return the folder of the node that has run last."""
        paths = (self.home / self.nodes_folder).glob(f"*/{STATUS_NAME}")
        newest = max(paths, key=lambda path: path.stat().st_mtime_ns, default=None)
        return None if newest is None else newest.parent

    def read_statistics(self) -> NodeStatistics | None:
        """Return what `spikemesh status` would show, without the cost of starting it."""
        folder = self.find_node()
        return None if folder is None else read_statistics(folder)

    def _replace_program(self, line: str) -> str:
        return line

    def _build_terminal(self, line: str) -> list[str]:
        return ["bash", "-c", line]

    def _build_variables(self) -> dict[str, str]:
        programs = self.home / ".local/bin" if self._has_installed else Path(sys.executable).parent
        variables = {"HOME": str(self.home), "PATH": f"{programs}:/usr/bin:/bin:/usr/sbin:/sbin", "LANG": "C.UTF-8"}
        if self._has_installed:
            # Installing again deletes the compiled modules, unless they are elsewhere.
            variables["PYTHONPYCACHEPREFIX"] = str(self.home / "compiled")
        return variables

    def _spawn(
        self, line: str, prefix: Sequence[str], variables: Mapping[str, str], stdout: int | None = None
    ) -> subprocess.Popen[bytes]:
        with self.log_path.open("ab", buffering=0) as log:
            log.write(f"$ {line}\n".encode())
            return subprocess.Popen(
                [*prefix, *self._build_terminal(line)],
                cwd=self.home,
                env={**self._build_variables(), **SHARED_VARIABLES, **self.variables, **variables},
                stdin=subprocess.DEVNULL,
                stdout=stdout or log,
                stderr=log,
                process_group=0,  # In a session of its own, a guest's low priority would not yield to the aggregators.
            )

    def _wait_for_success(self, process: subprocess.Popen[bytes], timeout_s: float) -> str:
        output = process.communicate(timeout=timeout_s)[0] or b""
        with self.log_path.open("ab") as log:
            log.write(output)
        if process.returncode:
            raise RuntimeError(f"a command on {self.name} has exited with {process.returncode}; see {self.log_path}")
        return output.decode(errors="replace")


class Organizer(Machine):
    """The organizer's computer."""

    nodes_folder = "runs"


class Attacker(Machine):
    """A volunteer who has changed the installed program. It trains honestly until `attack` is called."""

    def attack(self) -> None:
        self._trigger_path.touch()

    @property
    def _trigger_path(self) -> Path:
        return self.log_path.with_suffix(".attacks")

    def _replace_program(self, line: str) -> str:
        python = Path(sys.executable)
        if self._has_installed:
            python = self.home / ".local/share/spikemesh/program/environment/bin/python"
        program = [python, "-P", Path(__file__).with_name("attacker.py"), self._trigger_path]
        return shlex.join(map(str, program)) + line.removeprefix("spikemesh")


class Flooder(Machine):
    """An attacker who runs no node, but one process with many keys."""

    def attack(self, ticket: str, num_keys: int) -> None:
        program = [sys.executable, "-P", Path(__file__).with_name("flood.py"), ticket, num_keys]
        self._node = self._spawn(shlex.join(map(str, program)), self.host.prefix, {})


class GpuMachine(Machine):
    """A volunteer's computer with the stand-in for a GPU, which works only with the torch of this clone."""

    nodes_folder = "data/spikemesh/nodes"  # The card's variables move it there.

    def __init__(self, host: Host, home: Path, log_folder: Path) -> None:
        super().__init__(host, home, log_folder)
        self._card = Card.create(home / "card", RTX_3060_TI)
        path = f"{STAND_IN / 'startup'}:{self._build_variables()['PATH']}"
        self.variables |= self._card.environment | {"PATH": path}

    @property
    def has_used_card(self) -> bool:
        return any(process.num_products for process in self._card.state.processes)

    def _replace_program(self, line: str) -> str:
        return f"{line} --device cuda"  # By default, a model as small as `nano` stays on the CPU.


class WindowsMachine(Machine):
    """A volunteer's computer under Wine. `programs` has the tools that Windows would have."""

    system = "Windows"
    nodes_folder = "AppData/Local/spikemesh/nodes"

    def __init__(self, host: Host, home: Path, log_folder: Path, programs: Path) -> None:
        super().__init__(host, home, log_folder)
        self._user = WindowsUser(home, programs)

    def install(self, command: str, mirror_variables: Mapping[str, str]) -> None:
        super().install(command, mirror_variables)
        # Wine's server opens all sockets, so the next one must start inside the emulated network.
        variables = os.environ | {"WINEPREFIX": str(windows.DRIVE_C.parent)}
        subprocess.run(["wineserver", "--wait"], env=variables, timeout=HANG_S, check=True)

    def _build_terminal(self, line: str) -> list[str]:
        # The script that starts Wine turns all relays off, so the emulated one is set inside the terminal.
        assignments = [f'set "{name}={value}"' for name, value in self.variables.items()]
        # Wine ignores a program's request for a low priority, so this guest would crowd out the others.
        return ["nice", "-n", str(NICENESS), *self._user.build_terminal(*assignments, line)]

    def _build_variables(self) -> dict[str, str]:
        return self._user.variables | {"PYTHONPYCACHEPREFIX": windows.to_windows_path(self.home / "compiled")}
