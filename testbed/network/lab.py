"""A virtual network on one machine: Linux network namespaces behind a router, with NAT, loss, delay and partitions.

    middle ──── internet ──── gateway ──── left         a public host, and one behind NAT
    198.18.1.2                198.18.2.2   192.168.1.2

The kernel provides routing, connection tracking, masquerading and packet loss (`numgen` in nftables). Only delay and
speed limits are added in user space: the router sends each packet through the TUN device of `delay_line.py`, which
returns it later. The lab therefore also works on kernels built without `sch_netem`.

All NAT networks use the same private addresses, as real ones do. Dialing the private address of a host behind another
NAT thus reaches a local host or nothing. Each NAT picks a different port per destination and drops unsolicited packets.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from testbed.hang import HANG_S

LINE = "line"
LINE_TABLE = "100"
PUBLIC_PORT = 4433

_NAT = """
table ip nat {
  chain out { type nat hook postrouting priority srcnat; oifname "wan" masquerade fully-random; }
  chain through {
    type filter hook forward priority filter; policy drop;
    iifname "lan" accept
    ct state established,related accept
  }
}
"""

_FILTER = """
table ip faults {{}}
delete table ip faults
table ip faults {{
  chain through {{
    type filter hook forward priority filter; policy accept;
    oifname "{line}" accept
{rules}
  }}
}}
"""


def run(*command: str, stdin: str | None = None) -> str:
    """Run a command and return its stdout. Raise `RuntimeError` with its output if it fails."""
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=HANG_S)
    if result.returncode:
        raise RuntimeError(
            f"{' '.join(command)} exited with {result.returncode}: {(result.stderr or result.stdout).strip()}"
        )
    return result.stdout


def find_missing_requirement() -> str | None:
    """Return what this machine lacks to run a lab, or None if it has everything."""
    if sys.platform != "linux":
        return "needs Linux"
    for tool, package in (("ip", "iproute2"), ("nft", "nftables")):
        if shutil.which(tool) is None:
            return f"needs the command {tool}: install {package}"
    if not Path("/dev/net/tun").exists():
        return "needs /dev/net/tun"
    try:
        with Lab() as lab:
            lab.host("probe", nat=True)
            lab.set_faults(loss=0.5, delay_s=0.01)
    except (RuntimeError, OSError) as error:
        return f"cannot make network namespaces: {error}"
    return None


@dataclass
class Host:
    """A virtual machine in the lab. `public` is the source address that other hosts see."""

    name: str
    namespace: str
    public: str
    local: str
    gateway: str | None = None
    changes: int = 0

    @property
    def prefix(self) -> list[str]:
        """The command prefix that runs a program on this host."""
        return ["ip", "netns", "exec", self.namespace]


@dataclass
class Lab:
    """The virtual network. On exit from the `with` block, all its namespaces and their processes are removed."""

    hosts: dict[str, Host] = field(default_factory=dict)
    _num_labs: int = 0

    def __enter__(self) -> Lab:
        _delete_stale_namespaces()
        Lab._num_labs += 1
        self._name = f"spikemesh-{os.getpid()}-{Lab._num_labs}"
        self._cleanup = ExitStack()
        try:
            self._router = self._add_namespace("internet", forwards=True)
            self._delay_line = subprocess.Popen(
                ["ip", "netns", "exec", self._router, sys.executable, Path(__file__).with_name("delay_line.py"), LINE],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            self._cleanup.enter_context(self._delay_line)
            self._cleanup.callback(self._delay_line.kill)
            assert self._delay_line.stdout is not None
            if self._delay_line.stdout.readline() != "ready\n":
                raise RuntimeError("the delay line cannot open its TUN device")
            run("ip", "-n", self._router, "link", "set", LINE, "up")
            run("ip", "-n", self._router, "route", "add", "default", "dev", LINE, "table", LINE_TABLE)
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self._cleanup.close()

    def host(self, name: str, *, nat: bool = False) -> Host:
        """Add a host, either with a public address or behind its own NAT gateway."""
        number = len(self.hosts) + 1
        public = f"198.18.{number}.2"
        namespace = self._add_namespace(name)
        edge = namespace
        if nat:
            edge = self._add_namespace(f"{name}-gw", forwards=True)
            _link(edge, "lan", "192.168.1.1", namespace, "lan", "192.168.1.2")
            run("ip", "-n", namespace, "route", "add", "default", "via", "192.168.1.1")
            run("ip", "netns", "exec", edge, "nft", "-f", "-", stdin=_NAT)
        _link(self._router, f"to{number}", f"198.18.{number}.1", edge, "wan", public)
        run("ip", "-n", edge, "route", "add", "default", "via", f"198.18.{number}.1")
        host = Host(name, namespace, public, "192.168.1.2" if nat else public, edge if nat else None)
        self.hosts[name] = host
        return host

    def set_faults(self, *, loss: float = 0.0, delay_s: float = 0.0, cut: Collection[tuple[Host, Host]] = ()) -> None:
        """Set the packet loss rate, the one-way delay and the blocked (source, destination) pairs."""
        rules = [f"    ip saddr {a.public} ip daddr {b.public} counter drop" for a, b in cut]
        if loss:
            rules.append(f"    numgen random mod 1000 < {round(loss * 1000)} counter drop")
        text = _FILTER.format(line=LINE, rules="\n".join(rules))
        run("ip", "netns", "exec", self._router, "nft", "-f", "-", stdin=text)
        self._tell_delay_line(f"{delay_s}")
        rules_now = run("ip", "-n", self._router, "rule", "show")
        for number in range(1, len(self.hosts) + 1):
            is_routed = f"iif to{number} " in rules_now
            if is_routed != (delay_s > 0):
                action = "del" if is_routed else "add"
                run("ip", "-n", self._router, "rule", action, "iif", f"to{number}", "lookup", LINE_TABLE)

    def limit_link(self, host: Host, download_mbit: float, upload_mbit: float) -> None:
        """Limit the speeds of a host's link. That applies while `set_faults` has set a delay."""
        self._tell_delay_line(f"{host.public} {download_mbit} {upload_mbit}")

    def _tell_delay_line(self, command: str) -> None:
        assert self._delay_line.stdin is not None and self._delay_line.stdout is not None
        self._delay_line.stdin.write(f"{command}\n")
        self._delay_line.stdin.flush()
        assert self._delay_line.stdout.readline() == f"{command}\n", "the delay line exited"

    def num_delayed(self) -> int:
        """Return the number of packets that have entered the delay line."""
        counter = f"/sys/class/net/{LINE}/statistics/tx_packets"
        return int(run("ip", "netns", "exec", self._router, "cat", counter))

    def namespaces(self) -> list[str]:
        return [line.split()[0] for line in run("ip", "netns", "list").splitlines() if line.startswith(self._name)]

    def change_address(self, host: Host) -> None:
        """Give `host` new addresses and drop its NAT mappings, as if it had moved to another network."""
        host.changes += 1
        if host.gateway:
            local = f"192.168.1.{2 + host.changes}"
            _readdress(host.namespace, "lan", host.local, local)
            run("ip", "-n", host.namespace, "route", "replace", "default", "via", "192.168.1.1")
            host.local = local
        edge = host.gateway or host.namespace
        network = host.public.rpartition(".")[0]
        public = f"{network}.{2 + host.changes}"
        _readdress(edge, "wan", host.public, public)
        run("ip", "-n", edge, "route", "replace", "default", "via", f"{network}.1")
        host.public = public
        host.local = host.local if host.gateway else public

    def _add_namespace(self, name: str, *, forwards: bool = False) -> str:
        namespace = f"{self._name}-{name}"
        run("ip", "netns", "add", namespace)
        self._cleanup.callback(_delete_namespace, namespace)
        run("ip", "-n", namespace, "link", "set", "lo", "up")
        inside = ("ip", "netns", "exec", namespace, "sysctl", "-q", "-w")
        run(*inside, "net.ipv4.conf.all.rp_filter=0", "net.ipv4.conf.default.rp_filter=0")
        if forwards:
            run(*inside, "net.ipv4.ip_forward=1")
        return namespace


def both_ways(one: Iterable[Host], other: Iterable[Host]) -> list[tuple[Host, Host]]:
    """Return the host pairs to block for a full partition between two groups."""
    return [pair for a in one for b in other for pair in ((a, b), (b, a))]


def _link(space: str, name: str, address: str, other_space: str, other_name: str, other_address: str) -> None:
    run("ip", "link", "add", name, "netns", space, "type", "veth", "peer", "name", other_name, "netns", other_space)
    for where, interface, own in ((space, name, address), (other_space, other_name, other_address)):
        run("ip", "-n", where, "address", "add", f"{own}/24", "dev", interface)
        run("ip", "-n", where, "link", "set", interface, "up")


def _readdress(namespace: str, interface: str, old: str, new: str) -> None:
    run("ip", "-n", namespace, "address", "del", f"{old}/24", "dev", interface)
    run("ip", "-n", namespace, "address", "add", f"{new}/24", "dev", interface)


def _delete_stale_namespaces() -> None:
    """Delete the namespaces left by killed test processes. Each name contains its owner's process ID."""
    for line in run("ip", "netns", "list").splitlines():
        name = line.split()[0]
        if name.startswith("spikemesh-") and not Path("/proc", name.split("-")[1]).exists():
            _delete_namespace(name)


def _delete_namespace(namespace: str) -> None:
    """Kill the namespace's processes, which would otherwise keep it alive, and delete it."""
    for pid in run("ip", "netns", "pids", namespace).split():
        subprocess.run(["kill", "-9", pid], capture_output=True)
    run("ip", "netns", "del", namespace)
