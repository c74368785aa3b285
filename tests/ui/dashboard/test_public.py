"""The public page: what it offers to a stranger, and what it must not reveal."""

from __future__ import annotations

import json
import re
import shutil
import sys
import time
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from playwright.sync_api import Page, expect

import spikemesh
from spikemesh.lm.data.listing import DataFile, Hub, Listing, Web
from spikemesh.lm.dataset import STANDARD_LIBRARY, RunDataset, list_guest_options
from spikemesh.lm.registry import BUILT_IN
from spikemesh.notices import Code, Notice
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.statistics import SealingStatistics, ValidationPoint, read_statistics, write_statistics
from spikemesh.swarm.codec import decode_ticket
from spikemesh.ui.dashboard.page import render_page
from spikemesh.ui.dashboard.public import PublicPage
from spikemesh.ui.demo.processes import LocalSwarm, NodeProcess
from spikemesh.utils.system.install import format_install_commands
from tests.hang import wait_until
from tests.models import tied_family
from tests.run.moderated import assert_no_secrets, create_tiny_run, join_elsewhere
from tests.shared import build_once
from tests.support.dataset_server import serve_dataset
from tests.ui.cli.conftest import Run
from tests.ui.dashboard.conftest import HOSTILE_NAME
from tests.ui.dashboard.test_browser import check_accessibility

INSTALLER = "https://example.org/install"
HOSTILE_TEXT = "</script><img src=https://evil.example/x onerror=hacked=1>\u202e"


def read_state(path: Path) -> Any:
    (text,) = re.findall(r'<script type="application/json" id="state">(.*?)</script>', path.read_text("utf-8"))
    return json.loads(text)


@pytest.fixture(scope="module")
def recruited(tmp_path_factory: pytest.TempPathFactory, text: Path) -> Path:
    """The stopped nodes of a run that a guest has trained with only the page's command. All paths contain "canary"."""

    def train(root: Path) -> None:
        path = root / "site" / "index.html"
        with serve_dataset({"canary.txt": b"".join(map(Path.read_bytes, sorted(text.iterdir())))}) as server:
            url: Any = server.get_url("canary.txt")
            options: dict[str, Any] = {"public": True, "name": HOSTILE_TEXT[:-1], "buckets": [root / "bucket"]}
            run = create_tiny_run(root / "founder", url, rounds=1000, **options)
            run.invite("canary")
            founder = NodeProcess(RunFolder(run.path), ["--no-train", "--page", str(path), "--installer", INSTALLER])
            with LocalSwarm([founder]):
                founder.start(str(run.path))
                wait_until(path.exists, founder.statistics, founder.check)
                _, _, ticket, *flags = read_state(path)["public"]["join_command"].split()
                permissions = {flag.removeprefix("--"): True for flag in flags}
                with join_elsewhere(ticket, root / "guest", name=HOSTILE_NAME, options=permissions):
                    wait_until(lambda: read_state(path)["public"]["workers"], founder.statistics, founder.check)
                assert read_state(path)["public"]["is_running"]
            assert_no_secrets(founder.folder, path)

    return build_once(tmp_path_factory, "public-canary", train)


@pytest.fixture
def folder(recruited: Path, tmp_path: Path) -> RunFolder:
    """A copy of the founder's folder, with the ticket that it has while it runs."""
    copy = RunFolder(Path(shutil.copytree(recruited / "founder", tmp_path / "run")))
    copy.ticket_path.write_text(read_state(recruited / "site" / "index.html")["public"]["join_command"].split()[2])
    return copy


def make_page(folder: RunFolder, path: Path, **options: Any) -> PublicPage:
    return PublicPage(folder, replace(folder.read_config(), page=str(path), **options))


def test_page_of_a_hugging_face_model_installs_its_library(
    folder: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    genesis = folder.read_genesis()
    with monkeypatch.context() as patch:
        patch.setitem(BUILT_IN, "transformers", BUILT_IN[genesis.architecture])
        patch.setattr(RunFolder, "read_genesis", lambda _: replace(genesis, architecture="transformers"))
        page = make_page(folder, tmp_path / "index.html")
    page.write(is_running=True)
    assert read_state(tmp_path / "index.html")["public"]["install_commands"] == format_install_commands(INSTALLER, "hf")


def change_statistics(folder: RunFolder, **changes: Any) -> None:
    stats = read_statistics(folder.path)
    assert stats is not None
    write_statistics(folder.path, replace(stats, **changes))


@pytest.mark.long
def test_page_recruits_a_guest_and_reveals_nothing_else(recruited: Path) -> None:
    path = recruited / "site" / "index.html"
    html = path.read_text("utf-8")
    state = read_state(path)
    public = state["public"]
    founder = RunFolder(recruited / "founder")
    records = read_records(founder.path)
    assert (public["num_tokens"], public["budget_tokens"]) == (records.num_tokens, records.budget_tokens)
    assert [(worker["name"], worker["num_tokens"]) for worker in public["workers"]] == [
        ("script_hacked_1_script_i", records.num_tokens)
    ]
    assert public["install_commands"] == format_install_commands(INSTALLER) and not public["is_running"]
    _, _, text, flag = public["join_command"].split()
    ticket = decode_ticket(text)
    assert flag == "--allow-private-addresses" and ticket.invite is None and not ticket.buckets
    assert [peer.id for peer in ticket.peers] == [founder.read_node_id()]

    (guest,) = founder.read_peers()
    assert guest.addresses and not any(address in html for address in guest.addresses)
    assert set(state) == {"public", "validation_curve", "sample", "frozen_s"}
    assert "canary" not in html and "<img" not in html and HOSTILE_NAME not in html
    assert sys.platform == "win32" or path.stat().st_mode & 0o044, "a web server can read it"


@pytest.mark.long
def test_page_of_another_family_claims_no_spikes(page: Page, folder: RunFolder, text: Path, tmp_path: Path) -> None:
    with serve_dataset({"a.txt": b"".join(map(Path.read_bytes, sorted(text.iterdir())))}) as server:
        other = spikemesh.create(
            tmp_path / "other", model=tied_family.__file__, data=server.get_url("a.txt"), public=True
        )
    for name in ("status.json", folder.ticket_path.name):
        shutil.copy(folder.path / name, other.path)
    make_page(RunFolder(other.path), tmp_path / "page.html", installer=INSTALLER).write(is_running=True)
    page.goto((tmp_path / "page.html").as_uri())
    shown = page.locator("body").inner_text()
    assert "a language model" in shown and not re.search("spiking|trainable|NaN|undefined", shown + page.title())


@pytest.mark.long
def test_card_credits_the_guest_and_names_only_the_host_of_the_data(recruited: Path, tmp_path: Path) -> None:
    spikemesh.export_hf(recruited / "founder", tmp_path / "model")
    card = (tmp_path / "model" / "README.md").read_text("utf-8")
    (worker,) = read_state(recruited / "site" / "index.html")["public"]["workers"]
    assert f"| `{worker['name']}` | `{worker['key']}` | guest |" in card and f"| {worker['num_tokens']:,} |" in card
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
    assert list_guest_options(hub, permissive) == ["--hub-token-for", "a/b"]
    assert list_guest_options(web, permissive) == ["--allow-private-addresses"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("run --page site/x.html --installer http://example.org", "expected https://"),
        ("run --page site/x.txt", "an HTML file"),
        ("run --page run/site/x.html", "secret keys"),
        (f"private --page site/x.html --installer {INSTALLER}", "--public"),
        ("recruit --page site/x.html", "--installer"),
        (f"TICKET --folder new --page site/x.html --installer {INSTALLER}", "or a sealer"),
    ],
)
def test_unusable_options_write_nothing(
    folder: RunFolder,
    recruited: Path,
    text: Path,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    arguments: str,
    message: str,
) -> None:
    root = folder.path.parent
    monkeypatch.chdir(root)
    shutil.copytree(recruited / "guest", "recruit")
    if arguments.startswith("private"):
        create_tiny_run(root / "private", text)
    files = {path: path.is_file() and path.read_bytes() for path in root.rglob("*")}
    code, _, error = run("join", *arguments.replace("TICKET", folder.ticket_path.read_text()).split(), "--no-train")
    assert code and message in error
    assert files == {path: path.is_file() and path.read_bytes() for path in root.rglob("*")}


@pytest.mark.long
@pytest.mark.parametrize("problem", ["neither the admin's nor a sealer", "index.html"])
def test_failure_is_one_notice_and_passes(
    folder: RunFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    monkeypatch.setattr("spikemesh.ui.dashboard.public.MIN_PERIOD_S", 0.01)
    path = tmp_path / "index.html"
    if problem == path.name:
        path.mkdir()
    else:
        change_statistics(folder, role="member", sealing=SealingStatistics())
    notices: list[Notice] = []
    with make_page(folder, path).keep_current(notices.append) as listen:
        listen(Notice.info(Code.NODE_STARTED, "started"))
        wait_until(lambda: bool(notices), path.exists)
        assert not path.is_file()
        path.rmdir() if path.is_dir() else change_statistics(folder, role="sealer")
        wait_until(path.is_file, lambda: notices)
    assert len(notices) == 1 and problem in notices[0].text


@pytest.mark.long
def test_page_renders_and_requests_nothing(page: Page, folder: RunFolder, tmp_path: Path) -> None:
    path = tmp_path / "index.html"
    sample = {"digest": "", "num_updates": 1, "text": HOSTILE_TEXT, "layers": []}
    (folder.path / "model_sample.json").write_text(json.dumps(sample))
    curve = tuple(ValidationPoint(num_tokens=n, bits_per_byte=8 / n, digest="", signer="") for n in (1, 2, 3))
    change_statistics(folder, validation_curve=curve)
    make_page(folder, path).write(is_running=True)
    public = read_state(path)["public"]
    requests: list[str] = []
    page.on("request", lambda request: requests.append(request.url))
    page.goto(path.as_uri())
    expect(page.locator("#summary")).to_contain_text("anyone can join")
    expect(page.locator("#sample")).to_have_text(HOSTILE_TEXT.replace("\u202e", "\ufffd"))
    expect(page.locator("#workers bdi")).to_have_text([worker["name"] for worker in public["workers"]])
    expect(page.locator("#validation canvas")).to_be_visible()
    for system, command in public["install_commands"].items():
        page.get_by_text(system, exact=True).click()
        expect(page.locator("#install")).to_have_text(command)
    page.locator("#join + button").click()
    assert page.evaluate("String(getSelection())") == public["join_command"]
    assert requests == [path.as_uri()] and page.locator("img").count() == 0
    check_accessibility(page)

    page.clock.set_fixed_time(time.time() + 3 * 86_400)
    page.reload()
    expect(page.locator("#summary")).to_contain_text("has not been updated for 3 d")
    make_page(folder, path, page_sample=False).write(is_running=True)
    finished = read_state(path)
    finished["public"]["budget_tokens"] = public["num_tokens"]
    path.write_text(render_page(finished, "public"), "utf-8")
    page.reload()
    expect(page.locator("#summary")).to_contain_text("has finished")
    assert page.get_by_text("Join with two commands").is_hidden() and "have trained" in page.inner_text("header")
    assert read_state(path)["sample"] == "" and page.locator("#sample").is_hidden()
