"""Tests that `spikemesh doctor` reports each fault, and fails only for those that prevent joining."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from iroh.iroh_ffi import EndpointBuilder, RelayMode

from spikemesh.errors import advise_extras
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import decode_ticket, encode_ticket
from spikemesh.swarm.codec.checksum import append_checksum
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.store import Store
from spikemesh.swarm.transport import PeerAddress
from spikemesh.ui.cli.commands.doctor import machine, network
from spikemesh.ui.demo.processes import LocalSwarm
from spikemesh.utils.files.lock import folder_lock
from testbed.machine import make_read_only, small_disk
from testbed.volunteers.join import create_fake_run
from testbed.volunteers.processes import ROOT, ControlledVolunteer

Run = Callable[..., tuple[int, str, str]]
Report = tuple[int, dict[str, dict[str, Any]]]


@pytest.fixture
def doctor(run: Run) -> Callable[..., Report]:
    """Return a function that runs the doctor and returns its exit code and its findings by name."""

    def call(*arguments: str | Path) -> Report:
        code, out, _ = run("doctor", "--set=bind=127.0.0.1:0", *arguments, "--json")
        report = json.loads(out)
        assert report["ok"] == (code == 0)
        for finding in report["findings"]:
            assert finding["message"] and (finding["state"] == "error") == bool(finding["code"])
        return code, {finding["name"]: finding for finding in report["findings"]}

    return call


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunFolder:
    monkeypatch.setattr("spikemesh.lm.worker_trainer.place_model", lambda *_: None)  # The model is a fake.
    return create_fake_run(tmp_path / "node")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "disk"
    folder.mkdir()
    with small_disk(folder):
        yield folder


@pytest.mark.long
def test_healthy_node_passes(doctor: Callable[..., Report], node: RunFolder) -> None:
    before = sorted(path.name for path in node.path.iterdir())
    code, findings = doctor(node.path)
    assert code == 0
    assert {name for name, finding in findings.items() if finding["state"] == "error"} == set()
    assert set(findings) >= {"version", "kernels", "folder", "memory", "disk", "disk space", "socket", "peers", "clock"}
    assert findings["folder"]["message"].endswith("has an intact model and holds 0 records")
    assert sorted(path.name for path in node.path.iterdir()) == sorted({*before, "lock"})


def test_text_output(run: Run, tmp_path: Path) -> None:
    code, out, _ = run("doctor", "--folder", tmp_path / "new", "--set=bind=203.0.113.1:0")
    assert code == 4
    assert "error" in out and "cannot bind a UDP socket to 203.0.113.1:0" in out and "Use an address" in out
    assert not (tmp_path / "new").exists()


# Local checks


def test_missing_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    find_spec = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "torch" else find_spec(name))
    finding = machine.check_version()
    assert finding.state == "error" and finding.code and "--no-train" in finding.hint
    assert finding.message.endswith(f"needs torch, which is not installed. {advise_extras('train')}")


def test_too_little_memory() -> None:
    assert machine.check_memory(300_000_000).state == "error"
    assert machine.check_memory(2_000_000_000).state == "ok"


@pytest.mark.long
def test_a_model_that_does_not_fit(
    doctor: Callable[..., Report], node: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("spikemesh.run.costs.capacity.available_memory_bytes", lambda: 1)
    code, findings = doctor(node.path)
    assert code != 0 and "only 1 B" in findings["capacity"]["message"]


@pytest.mark.long
def test_a_model_whose_code_differs(doctor: Callable[..., Report], tmp_path: Path) -> None:
    code, findings = doctor(create_fake_run(tmp_path / "node").path)
    assert code == 3 and "differs from the run's" in findings["capacity"]["message"]


@pytest.mark.long
def test_a_full_disk(doctor: Callable[..., Report], disk: Path) -> None:
    code, findings = doctor("--folder", disk / "node")
    assert (
        code == 5 and findings["disk space"]["state"] == "error" and "Free some space" in findings["disk space"]["hint"]
    )


@pytest.mark.long
def test_a_read_only_disk(doctor: Callable[..., Report], disk: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "BASE_DISK_BYTES", 1000)
    folder = create_fake_run(disk / "node").path
    make_read_only(disk)
    code, findings = doctor(folder)
    assert code == 7 and findings["disk space"]["state"] == "ok"
    assert (
        "Fix the permissions" in findings["disk"]["message"]
        and "Permission denied while locking" in findings["folder"]["message"]
    )


def test_a_slow_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "_measure_disk", lambda *_: (0.5, 1e9))
    assert [finding.state for finding in machine.check_disk(tmp_path)] == ["ok", "note"]
    monkeypatch.setattr(machine, "_measure_disk", lambda *_: (0.01, 1e6))
    assert [finding.state for finding in machine.check_disk(tmp_path)] == ["ok", "note"]


@pytest.mark.long
def test_corrupt_folders(doctor: Callable[..., Report], node: RunFolder, tmp_path: Path) -> None:
    for name, finding, damage in (("genesis.msgpack", "run", b"x"), ("state", "folder", b"y" * 5000)):
        broken = tmp_path / name
        shutil.copytree(node.path, broken)
        shutil.rmtree(broken / "backup")
        (broken / name).write_bytes(damage)
        code, findings = doctor(broken)
        assert code == 6 and findings[finding]["state"] == "error" and "damaged" in findings[finding]["message"]


@pytest.mark.long
def test_unsupported_store_format(doctor: Callable[..., Report], node: RunFolder) -> None:
    (node.path / "state").write_bytes(b"".join(append_checksum([bytes([9])])))
    code, findings = doctor(node.path)
    assert code == 7 and "has format 9" in findings["folder"]["message"] and "too old" in findings["folder"]["message"]


@pytest.mark.long
def test_folder_in_use_is_ok(doctor: Callable[..., Report], node: RunFolder) -> None:
    with Store.open(node.path):
        code, findings = doctor(node.path)
    assert code == 0 and "in use by a running node" in findings["folder"]["message"]


def test_clock_behind_or_jumping(node: RunFolder) -> None:
    written_s = max(path.stat().st_mtime for path in node.path.iterdir())
    assert machine.check_clock(node.path, written_s + 1, 0.0).state == "ok"
    back = machine.check_clock(node.path, written_s - 86_400, 0.0)
    assert back.state == "note" and "86400 s behind" in back.message
    jumping = machine.check_clock(node.path, written_s + 1, -3600.0)
    assert jumping.state == "note" and "-3600 s" in jumping.message


def test_clock_check_ignores_files_that_a_running_node_renames(
    node: RunFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Path, "glob", lambda *_: [node.path / "status.json.unfinished"])  # It is gone by now.
    assert machine.check_clock(node.path, time.time() + 1, 0.0).state == "ok"


@pytest.mark.long
def test_missing_initial_weights(doctor: Callable[..., Report], node: RunFolder) -> None:
    with Store.open(node.path) as store:
        store.blobs.delete(node.read_genesis().init_hash)
    code, findings = doctor(node.path)
    assert code == 6 and "initial weights are missing" in findings["folder"]["message"]


def test_invalid_arguments(run: Run, tmp_path: Path) -> None:
    code, _, err = run("doctor", "nonsense")
    assert code == 3 and "there is no folder 'nonsense'" in err
    assert run("doctor", tmp_path)[0] == 3
    code, _, err = run("doctor", "--set=bind=nowhere")
    assert code == 2 and "expected ip:port" in err


# Network checks


@pytest.mark.long
def test_a_port_in_use(doctor: Callable[..., Report], tmp_path: Path) -> None:
    """A busy port is an error if it was requested. If it is only the node's previous port, another is picked."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        port = other.getsockname()[1]
        code, findings = doctor("--folder", tmp_path, f"--set=bind=127.0.0.1:{port}")
        assert code == 4 and findings["socket"]["state"] == "error" and "is in use" in findings["socket"]["message"]
        (tmp_path / "lock").touch()
        (tmp_path / "port").write_text(str(port))
        code, findings = doctor("--folder", tmp_path)
        assert code == 0 and findings["socket"]["state"] == "note" and "pick another port" in findings["socket"]["hint"]
        with folder_lock(tmp_path):
            code, findings = doctor("--folder", tmp_path)
        assert code == 0 and findings["socket"]["state"] == "ok"


def test_nat_detection() -> None:
    assert network.check_nat(["1.1.1.1", "192.168.1.2"]).state == "ok"
    assert "behind NAT" in network.check_nat(["192.168.1.2", "10.0.0.1"]).message
    assert "no address that another machine" in network.check_nat(["127.0.0.1", "[::1]"]).message


@pytest.mark.parametrize(
    ("config", "code", "relays"),
    [
        ('relay = "none"', 0, ["none"]),
        ('keep-gb = lots\nrelay = "none"', 7, ["none"]),
        ("relay = none", 7, []),
        ('relays = "none"', 7, []),
    ],
)
def test_options_are_checked_and_relays_stay_off(
    doctor: Callable[..., Report],
    node: RunFolder,
    monkeypatch: pytest.MonkeyPatch,
    config: str,
    code: int,
    relays: list[str],
) -> None:
    check_network = AsyncMock(return_value=[])
    monkeypatch.setattr(network, "check_network", check_network)
    (node.path / "config.toml").write_text(config)
    for arguments in ([node.path], ["--folder", node.path]):
        check_network.reset_mock()
        actual_code, findings = doctor(*arguments)
        errors = [name for name, finding in findings.items() if finding["state"] == "error"]
        assert actual_code == code and errors == (["options"] if code else []) and "disk" in findings
        assert [call.args[1].relay for call in check_network.call_args_list] == relays


def get_peer(findings: dict[str, Any]) -> Any:
    (peer,) = (finding for name, finding in findings.items() if name.startswith("peer "))
    return peer


def make_ticket(run_id: bytes, *addresses: str) -> str:
    return encode_ticket(run_id, [PeerAddress(id=Identity(bytes(31) + b"\1").id, addresses=addresses)])


@pytest.mark.long
def test_unreachable_peers(doctor: Callable[..., Report], node: RunFolder, tmp_path: Path) -> None:
    new = ("--folder", tmp_path / "new")
    code, findings = doctor(make_ticket(node.read_run_id(), "127.0.0.1:9"), *new)
    assert code == 4 and findings["peers"]["state"] == "error" and "fresh ticket" in findings["peers"]["hint"]
    peer = get_peer(findings)
    assert "not running" in peer["message"] and "loopback" in peer["message"], "silence does not tell these apart"
    peer = get_peer(doctor(make_ticket(node.read_run_id(), "10.255.255.1:9"), *new)[1])
    assert peer["state"] == "note" and peer["message"]


@pytest.mark.long
def test_unreachable_peers_are_only_a_note_after_joining(doctor: Callable[..., Report], node: RunFolder) -> None:
    node.write_peers((PeerAddress(id=Identity(bytes(31) + b"\1").id, addresses=("127.0.0.1:9",)),))
    code, findings = doctor(node.path)
    assert (
        code == 0 and findings["peers"]["state"] == "note" and "can still train alone" in findings["peers"]["message"]
    )


@pytest.mark.long
def test_reachable_bucket_is_sufficient(doctor: Callable[..., Report], run: Run, tmp_path: Path) -> None:
    folder = tmp_path / "first"
    bucket = tmp_path / "bucket"
    assert run("init", folder, "--preset", "tiny", "--bucket", bucket)[0] == 0
    code, findings = doctor(folder)
    assert (
        code == 0
        and findings["peers"]["message"] == "1 of 1 reachable"
        and findings[f"bucket {bucket}"]["state"] == "ok"
    )
    shutil.rmtree(bucket)
    code, findings = doctor(folder)
    assert code == 0 and "was not found in" in findings[f"bucket {bucket}"]["message"]
    assert "mounted" in findings["peers"]["hint"] and "reachable" not in findings


@pytest.mark.long
def test_ticket_without_address_fails_like_join(doctor: Callable[..., Report], run: Run, tmp_path: Path) -> None:
    arguments = (make_ticket(bytes(32)), "--folder", tmp_path / "new")
    code, findings = doctor(*arguments)
    assert (
        code == run("join", *arguments, "--bind", "127.0.0.1:0")[0] == 3
        and "join TICKET --bucket" in findings["peers"]["hint"]
    )


@pytest.mark.long
def test_peer_in_same_or_different_run(doctor: Callable[..., Report], tmp_path: Path) -> None:
    member = ControlledVolunteer(tmp_path / "volunteer", ["--bind", "127.0.0.1:0"])
    create_fake_run(member.folder.path)
    new = ("--folder", tmp_path / "new")
    with LocalSwarm([member]):
        member.start(str(member.folder.path))
        ticket = member.wait_for_ticket()
        code, findings = doctor(ticket, *new)
        assert code == 0 and findings["peers"]["message"] == "1 of 1 reachable"
        address = member.folder.read_statistics()
        assert address is not None and address.num_peers == 0  # The doctor did not register as a peer.
        code, findings = doctor(encode_ticket(bytes(32), decode_ticket(ticket).peers), *new)
        assert code == 4
        assert "belongs to run" in get_peer(findings)["message"]


@pytest.mark.long
def test_silent_peer(doctor: Callable[..., Report], node: RunFolder, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.network.silent_peer", "127.0.0.1:0", node.read_run_id().hex()]
    process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    try:
        ticket = process.stdout.readline().strip()
        code, findings = doctor(ticket, "--folder", tmp_path / "new")
    finally:
        process.kill()
        process.communicate()
    assert code == 4 and findings["peers"]["state"] == "error"


@pytest.mark.long
def test_peer_with_other_protocol_version(node: RunFolder) -> None:
    async def scenario() -> list[Any]:
        builder = EndpointBuilder()
        builder.apply_minimal()
        builder.relay_mode(RelayMode.disabled())
        builder.alpns([b"spikemesh/99"])
        builder.bind_addr("127.0.0.1:0")
        other = await builder.bind()

        async def accept() -> None:
            while (incoming := await other.accept_next()) is not None:
                await (await incoming.accept()).connect()

        accepting = asyncio.ensure_future(accept())
        try:
            peer = PeerAddress(id=other.id().to_bytes(), addresses=tuple(other.bound_sockets()[:1]))
            return await network.check_network("127.0.0.1:0", network.Contacts(run_id=node.read_run_id(), peers=[peer]))
        finally:
            accepting.cancel()
            await asyncio.gather(accepting, return_exceptions=True)
            await other.close()

    findings = {finding.name: finding for finding in asyncio.run(scenario())}
    assert findings["peers"].state == "error" and findings["peers"].code == 4
    peer = get_peer(findings)
    assert "incompatible version of the spikemesh protocol" in peer.message
    assert "too old" in findings["peers"].hint
