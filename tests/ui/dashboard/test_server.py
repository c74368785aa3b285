"""The dashboard's server over real sockets: who may read it, what it streams, and its metrics."""

from __future__ import annotations

import contextlib
import json
import select
import shutil
import socket
import urllib.error
import urllib.request
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families
from tensorboard.backend.event_processing.event_file_loader import EventFileLoader
from tensorboard.util.tensor_util import make_ndarray

import spikemesh
from spikemesh.errors import SpikemeshError
from spikemesh.run.monitor.metrics_log import MetricsLogWriter, read_metrics_log
from spikemesh.run.monitor.statistics import write_statistics
from spikemesh.ui.dashboard import serve_dashboard
from spikemesh.ui.dashboard.server import MAX_CONNECTIONS, _list_ports
from spikemesh.utils.files.lock import folder_lock
from spikemesh.utils.units import nats_to_bits
from testbed.hang import HANG_S
from tests.support.budget import TINY_ROUND
from tests.ui.cli.conftest import Run
from tests.ui.dashboard.conftest import NUM_ROUNDS
from tests.ui.demo.statistics import make_statistics, make_troubled_sealing

pytestmark = pytest.mark.long

TOKEN = "a-secret-of-25-characters"
PATHS = ("", "events", "metrics")
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def get_status(url: str, method: str = "GET", **headers: str) -> int:
    try:
        with OPENER.open(urllib.request.Request(url, headers=headers, method=method), timeout=HANG_S) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


def read_metrics(url: str) -> dict[str, float]:
    with OPENER.open(url + "metrics", timeout=HANG_S) as response:
        families = text_string_to_metric_families(response.read().decode())
    return {sample.name: sample.value for family in families for sample in family.samples}


def test_without_a_token_only_loopback_names_are_served(tmp_path: Path) -> None:
    with serve_dashboard(tmp_path) as url:
        for address in (url + path for path in PATHS):
            assert [get_status(address, host=host) for host in ("localhost:1", "[::1]", "127.0.0.1")] == [200] * 3
            assert [get_status(address, host=host) for host in ("evil.test", "localhost.evil.test", "[")] == [403] * 3
            assert get_status(address, "POST") == 405
    assert not any(tmp_path.iterdir())


def test_token_guards_every_path(tmp_path: Path) -> None:
    with serve_dashboard(tmp_path, token=TOKEN) as url:
        base, query = url.split("?")
        for address in (base + path for path in PATHS):
            assert get_status(f"{address}?{query}", host="any.test") == 200
            assert get_status(address, authorization=f"Bearer {TOKEN}") == 200
            assert [get_status(address + wrong) for wrong in ("", "?token=", "?token=%C3%A9", f"?{query}x")] == [
                401
            ] * 4


@pytest.mark.parametrize(
    ("bind", "token", "message"),
    [
        ("0.0.0.0:0", "", "needs a token"),
        ("[::]:0", "", "needs a token"),
        ("0.0.0.0:0", "short", "at least 16"),
        ("0.0.0.0:0", "a+b/" * 8, "letters, digits"),
    ],
)
def test_public_address_needs_a_strong_token(
    run: Run, finished_run: Path, monkeypatch: pytest.MonkeyPatch, bind: str, token: str, message: str
) -> None:
    monkeypatch.setenv("SPIKEMESH_DASHBOARD_TOKEN", token)
    code, _, errors = run("dashboard", finished_run, "--bind", bind)
    assert code == 2 and message in errors


def test_busy_port_is_skipped_only_by_default(tmp_path: Path) -> None:
    with serve_dashboard(tmp_path) as first, serve_dashboard(tmp_path) as second:
        assert first != second
        with pytest.raises(SpikemeshError, match="cannot listen"), serve_dashboard(tmp_path, first[7:-1]):
            pass


def test_a_node_gets_its_own_port_again(tmp_path: Path) -> None:
    first_ports = [_list_ports(tmp_path / str(number))[0] for number in range(10)]
    assert len(set(first_ports)) > 1 and _list_ports(tmp_path / "1" / ".." / "0")[0] == first_ports[0]


def test_silent_connections_are_bounded_and_lock_nobody_out(tmp_path: Path) -> None:
    with serve_dashboard(tmp_path) as url, contextlib.ExitStack() as stack:
        address = ("127.0.0.1", urlsplit(url).port)
        clients = [stack.enter_context(socket.create_connection(address, HANG_S)) for _ in range(3 * MAX_CONNECTIONS)]
        assert get_status(url) == 200
        # The server sends nothing, so a socket is readable only once the server has closed it.
        closed, _, _ = select.select(clients, [], [], 0)
        assert len(clients) - len(closed) <= MAX_CONNECTIONS


def test_stream_sends_everything_once_and_then_only_changes(finished_run: Path, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(finished_run, tmp_path / "run"))
    with serve_dashboard(folder) as url, OPENER.open(url + "events", timeout=HANG_S) as response:
        events = (json.loads(line.removeprefix(b"data: ")) for line in response if line.strip())
        assert len(next(events)["metrics_log"]) == (num_samples := len(read_metrics_log(folder)))
        MetricsLogWriter(folder).append(spikemesh.open(folder).statistics())
        change = next(event for event in events if event)
        assert [*change] == ["new_samples"] and [s["index"] for s in change["new_samples"]] == [num_samples]
        (folder / "metrics.jsonl").unlink()
        assert next(event for event in events if event) == {"metrics_log": []}


def test_metrics_match_the_status_and_vanish_with_the_node(finished_run: Path, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(finished_run, tmp_path / "run"))
    status = spikemesh.open(folder).statistics()
    assert status.worker is not None and status.worker.held_out_loss is not None
    with serve_dashboard(folder) as url:
        assert read_metrics(url) == {"spikemesh_up": 0}
        with folder_lock(folder):
            metrics = read_metrics(url)
    assert (metrics["spikemesh_up"], metrics["spikemesh_merged_updates"]) == (1, NUM_ROUNDS)
    assert metrics["spikemesh_merged_tokens"] == sum(entry.num_tokens for entry in spikemesh.open(folder).log())
    assert (metrics["spikemesh_sealing_node_reachable"], metrics["spikemesh_sealing_stalled"]) == (1, 0)
    expected = nats_to_bits(status.worker.held_out_loss)
    assert metrics["spikemesh_loss_held_out_bits_per_byte"] == pytest.approx(expected)
    assert 0 < metrics["spikemesh_train_text_bytes_per_second"] == status.worker.bytes_per_s
    assert 0 < metrics["spikemesh_train_spike_rate"] == status.worker.metrics["spike_rate"]


def test_metrics_name_each_sealer_and_its_problems(tmp_path: Path) -> None:
    write_statistics(tmp_path, replace(make_statistics(), sealing=make_troubled_sealing("ada")))
    with serve_dashboard(tmp_path) as url, folder_lock(tmp_path):
        metrics = read_metrics(url)
        with OPENER.open(url + "metrics", timeout=HANG_S) as response:
            text = response.read().decode()
    assert f'spikemesh_sealing_node_reachable{{key="{"cd" * 32}",name="ada"}} 0.0' in text
    for name in ("nodes", "stalled", "findings", "wrong_sum"):
        assert metrics[f"spikemesh_sealing_{name}"] == 1
    assert metrics["spikemesh_disk_budget_left_seconds"] == 7200


def test_tensorboard_reads_the_final_loss(finished_run: Path) -> None:
    (path,) = (finished_run.parent / "logs").iterdir()
    values = [(event.step, value) for event in EventFileLoader(str(path)).Load() for value in event.summary.value]
    step, loss = [(step, value) for step, value in values if value.tag == "loss/held_out_bits_per_byte"][-1]
    volunteer = spikemesh.open(finished_run).statistics().worker
    assert volunteer is not None and volunteer.held_out_loss is not None
    assert (step, make_ndarray(loss.tensor).item()) == (
        NUM_ROUNDS * TINY_ROUND,
        pytest.approx(nats_to_bits(volunteer.held_out_loss)),
    )
