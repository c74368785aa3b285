"""A guest joins with only what a real aggregator's page says, and that page reveals nothing else."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

import spikemesh
from spikemesh.lm.data.listing import DataFile, Hub, Listing, Web
from spikemesh.lm.dataset import STANDARD_LIBRARY, RunDataset, list_guest_options
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.codec import decode_ticket
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess
from testbed.hang import wait_until
from testbed.network.dataset_server import serve_dataset
from tests.run.moderated import assert_no_secrets, create_tiny_run, invite_guest, join_elsewhere
from tests.shared import build_once
from tests.ui.dashboard.conftest import HOSTILE_NAME
from tests.ui.dashboard.test_public_page import HOSTILE_TEXT, parse_state
from tests.ui.site.git_host import follow_guide, read_published

pytestmark = pytest.mark.long


def read_state(path: Path) -> Any:
    return parse_state(path.read_text("utf-8"))


@pytest.fixture(scope="module")
def recruited(tmp_path_factory: pytest.TempPathFactory, text: Path) -> Path:
    """The stopped nodes of a run that a guest has trained with only the page's command. All paths contain "canary"."""

    def train(root: Path) -> None:
        path = root / "founder-site" / "index.html"
        with serve_dataset({"canary.txt": b"".join(map(Path.read_bytes, sorted(text.iterdir())))}) as server:
            url: Any = server.get_url("canary.txt")
            options: dict[str, Any] = {"public": True, "name": HOSTILE_TEXT, "buckets": [root / "bucket"]}
            run = create_tiny_run(root / "founder", url, rounds=1000, **options)
            run.invite("canary")
            guest = invite_guest(run, root / "guest")
            follow_guide(run.path, root / "host")
            founder = NodeProcess(RunFolder(run.path), ["--no-train"])
            with LocalSwarm([founder]):
                founder.start(str(run.path))
                wait_until(path.exists, founder.statistics, founder.check)
                commands = read_state(path)["commands"]
                permissions = {flag.removeprefix("--"): True for flag in commands["join_options"]}
                with join_elsewhere(commands["ticket"], guest, name=HOSTILE_NAME, options=permissions):
                    wait_until(lambda: read_state(path)["ranking"]["workers"], founder.statistics, founder.check)
                    wait_until(lambda: read_state(path)["public"]["pace"], founder.statistics, founder.check)
                assert read_state(path)["public"]["is_running"]
            assert_no_secrets(founder.folder, path)

    return build_once(tmp_path_factory, "public-canary", train)


def test_page_recruits_a_guest_and_reveals_nothing_else(recruited: Path) -> None:
    path = recruited / "founder-site" / "index.html"
    html = path.read_text("utf-8")
    state = read_state(path)
    public = state["public"]
    founder = RunFolder(recruited / "founder")
    records = read_records(founder.path)
    assert (public["num_tokens"], public["budget_tokens"]) == (records.num_tokens, records.budget_tokens)
    ((name, _, num_tokens, num_recent_tokens),) = state["ranking"]["workers"]
    assert name == "script_hacked_1_script_i" and num_tokens == num_recent_tokens == records.num_tokens
    assert read_published(recruited / "host", founder) == path.read_bytes(), "the node has pushed its last page"
    assert not public["is_running"] and state["commands"]["join_options"] == ["--allow-private-addresses"]
    ticket = decode_ticket(state["commands"]["ticket"])
    assert ticket.invite is None and not ticket.buckets
    assert [peer.id for peer in ticket.peers] == [founder.read_node_id()]

    (guest,) = founder.read_peers()
    assert guest.addresses and not any(address in html for address in guest.addresses)
    assert set(state) == {"about", "public", "ranking", "commands", "validation_curve", "samples", "frozen_s"}
    assert "canary" not in html and "<img" not in html and HOSTILE_NAME not in html
    assert sys.platform == "win32" or path.stat().st_mode & 0o044, "a web server can read it"


def test_card_credits_the_guest_and_names_only_the_host_of_the_data(recruited: Path, tmp_path: Path) -> None:
    spikemesh.export_hf(recruited / "founder", tmp_path / "model")
    card = (tmp_path / "model" / "README.md").read_text("utf-8")
    ((name, key, num_tokens, _),) = read_state(recruited / "founder-site" / "index.html")["ranking"]["workers"]
    assert f"| `{name}` | `{key}" in card and "| guest |" in card and f"| {num_tokens:,} |" in card
    assert "the dataset at 127.0.0.1" in card and "license applies" in card and "canary" not in card


def test_command_asks_only_for_what_the_dataset_needs() -> None:
    def make_dataset(origin: Hub | Web, name: str) -> RunDataset:
        return RunDataset(source=Listing(origin=origin, column="text", train=(DataFile(name, 1),)))

    hub = make_dataset(Hub("a/b", "0" * 40), "x.txt")
    web = make_dataset(Web(), "https://example.org/x.txt")
    permissive = NodeConfig(allow_private_addresses=True, hub_token_for="a/b")
    assert list_guest_options(RunDataset(), permissive) == ["--data", "YOUR_TEXT"]
    assert list_guest_options(RunDataset(source=STANDARD_LIBRARY), permissive) == []
    assert list_guest_options(hub, NodeConfig()) == list_guest_options(web, NodeConfig()) == []
    assert list_guest_options(hub, permissive) == ["--set", "hub-token-for=a/b"]
    assert list_guest_options(web, permissive) == ["--allow-private-addresses"]
