"""The site is complete after `init`, follows the run, and holds no secret."""

from __future__ import annotations

import gzip
import shutil
import sys
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from spikemesh.lm import create
from spikemesh.lm.data.local import list_local_files
from spikemesh.notices import Code, Notice
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE, load_identity, write_ticket
from spikemesh.swarm.codec import decode_ticket
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.transport import PeerAddress
from spikemesh.swarm.transport.relays import PUBLIC_RELAYS_VARIABLE, PUBLIC_TERMS
from spikemesh.ui.site.folder import SiteRequest, create_site, prepare_site, refresh_site
from spikemesh.ui.site.release import read_origin
from spikemesh.ui.site.upkeep import keep_site_current
from spikemesh.utils.system.install import RECORD
from testbed.hang import wait_until
from testbed.installer.host import write_model_wheel, write_stand_in_release
from tests.run.moderated import LOOPBACK, assert_no_secrets, create_tiny_run, encode_secret, set_options
from tests.ui.cli.conftest import Run, run, text

__all__ = ["run", "text"]
pytestmark = pytest.mark.long

SITE = Path("open-site")
PAGE = SITE / "index.html"


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder, which has a release. Like everything else that is private, its name contains "canary"."""
    home = tmp_path / "canary"
    write_stand_in_release(home / "release")
    monkeypatch.chdir(home)
    monkeypatch.setenv(ADMIN_KEYS_VARIABLE, str(home / "config/keys"))
    return home


@pytest.fixture
def folder(home: Path, text: Path, run: Run) -> RunFolder:
    Path("private.txt").write_text("The canary sings. " * 2000)
    data = ["--data", shutil.copytree(text, home / "text"), "--eval-data", "private.txt"]
    site = ["--wheels", home / "release", "--package", write_model_wheel(home), "--organizer", "Lovelace"]
    code, out, err = run("init", "open", "--public", "--preset", "tiny", *data)
    assert code == 0 and str(home / SITE) in out and "MUST BRING TEXT" in out, err
    assert run("site", "open", *site)[0] == 0
    set_options(home / "open", LOOPBACK)
    return RunFolder(home / "open")


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def read_unpacked(site: Path) -> bytes:
    """Return the names and the contents of all files, including those in archives."""
    files = read_files(site)
    archives = [gzip.decompress(content) for name, content in files.items() if name.endswith(".bin")]
    return b"\n".join([*map(str.encode, files), *files.values(), *archives])


def test_site_is_complete_after_init_and_holds_no_secret(folder: RunFolder, run: Run) -> None:
    files = read_files(SITE)
    assert files.keys() >= {"index.html", "ticket.txt", "install/install.sh.txt", "install/install.cmd.txt"}
    assert {Path(name).suffix for name in files} == {".html", ".txt", ".bin"}
    assert sys.platform == "win32" or all(path.stat().st_mode & 0o044 for path in SITE.rglob("*"))
    key = load_identity(folder)
    assert [peer.id for peer in decode_ticket(files["ticket.txt"].decode()).peers] == [key.id]
    published = read_unpacked(SITE)

    # Leave the files of a node that runs at home, with a relay and a peer.
    assert run("admin", "invite", "open", "canary")[0] == 0
    set_options(folder.path, {"relay": "https://relay.example.org", "bind": "0.0.0.0:0"})
    write_ticket(folder, PeerAddress(id=key.id, addresses=("192.168.1.23:5000", "84.12.34.56:5000")))
    folder.write_peers((PeerAddress(id=bytes(32), addresses=("91.65.43.21:5000",)),))
    refresh_site(folder, is_running=True)
    ticket = decode_ticket((SITE / "ticket.txt").read_text())
    published += read_unpacked(SITE) + repr(ticket).encode()

    Path("published").write_bytes(published)
    assert_no_secrets(folder, Path("published"))
    lines = [line for path in Path("text").iterdir() for line in path.read_bytes().splitlines() if len(line) > 70]
    addresses = [b"192.168.1.23", b"84.12.34.56", b"91.65.43.21"]
    secrets = [*encode_secret(key), b"canary", sys.prefix.encode(), *addresses, *lines]
    assert ticket.invite is None and not [secret for secret in secrets if secret in published]


def test_organizer_is_told_the_terms_only_of_public_relays(
    folder: RunFolder, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(PUBLIC_RELAYS_VARIABLE, "http://127.0.0.1:1")  # `site` contacts no relay.
    for relay, is_told in [("public", True), ("https://relay.example.org", False), ("none", False)]:
        set_options(folder.path, {"relay": relay, "bind": "0.0.0.0:0"})
        assert (PUBLIC_TERMS in " ".join(run("site", "open")[1].split())) == is_told


def test_decisions_rewrite_the_site_and_ask_for_an_upload(folder: RunFolder, run: Run) -> None:
    steer = ("admin", "steer", "open", "--yes", "--tokens")
    assert "upload it again" in run(*steer, "123456789")[1] and b"123456789" in PAGE.read_bytes()

    aggregator = Identity.generate().id
    assert "upload it again" in run("admin", "aggregator", "open", aggregator.hex(), "--yes")[1]
    assert aggregator in [peer.id for peer in decode_ticket((SITE / "ticket.txt").read_text()).peers]

    shutil.rmtree(SITE / "install")
    code, _, err = run(*steer, "1B")
    assert code == 0 and "incomplete" in err


def test_later_commands_keep_the_installer_without_its_sources(folder: RunFolder, home: Path, run: Run) -> None:
    installer = read_files(SITE / "install")
    shutil.rmtree("release")
    next(home.glob("*.whl")).unlink()
    assert run("site", "open", "--purpose", "Limericks")[0] == 0
    assert run("init", "next", "--from", "open")[0] == 0
    for site in (SITE, Path("next-site")):
        assert read_files(site / "install") == installer
        assert all(word in read_unpacked(site) for word in (b"Lovelace", b"Limericks", b"mine:Mine"))


def test_next_run_drops_what_belongs_to_other_code_and_data(
    folder: RunFolder, text: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    compute_losses = create.compute_reference_losses
    monkeypatch.setattr(create, "compute_reference_losses", lambda family: compute_losses(family) + 1)
    assert run("init", "next", "--from", "open", "--data", text)[0] == 0
    assert b"mine:Mine" not in read_unpacked(Path("next-site"))
    assert folder.read_config().eval_data and not RunFolder(Path("next")).read_config().eval_data


def test_default_release_must_be_the_installed_one(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = RunFolder(home / "open")
    lines: list[str] = []
    monkeypatch.setattr(sys, "prefix", str(home))
    assert prepare_site(folder, SiteRequest(), lines.append).release is None
    Path(RECORD).write_bytes(msgspec.json.encode(read_origin("release")))
    installed = prepare_site(folder, SiteRequest(), lines.append).release
    assert lines == ["taking the wheels for Linux-x86_64 from release"]

    write_stand_in_release(home / "release", wheel=b"a stranger's")
    assert prepare_site(folder, SiteRequest(), lines.append).release == installed
    Path("release", *installed.parts).write_bytes(b"a stranger's")
    assert prepare_site(folder, SiteRequest(), lines.append).release is None and "wrong SHA-256" in lines[-1]


def test_hugging_face_model_gets_its_library(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    assert b'"extras":[]' in read_unpacked(SITE)
    genesis = replace(folder.read_genesis(), architecture="transformers")
    monkeypatch.setattr(RunFolder, "read_genesis", lambda _: genesis)
    monkeypatch.setattr("spikemesh.ui.site.folder.refresh_site", lambda *_, **__: None)
    create_site(folder, prepare_site(folder, SiteRequest(), print))
    assert b'"extras":["hf"]' in read_unpacked(SITE)


def test_unusable_options_write_nothing(home: Path, text: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    create_tiny_run(home / "open", text, public=True)
    Path("used-site/notes").mkdir(parents=True)
    monkeypatch.setenv(ADMIN_KEYS_VARIABLE, str(shutil.copytree("config/keys", home / "keys-site/keys")))
    cases = {
        "init keys --public": "secret keys",
        "init keys-site/keys/run --public": "secret keys",
        "init used --public": "other files",
        "init new --public --preset missing": "missing",
        "site open --wheels http://example.org": "expected https://",
        "site open --wheels missing": "has no release.txt",
        "site open --package release": "needs a release",
        "site open --wheels release --package release": "not a package",
        "site open --contact javascript:alert(1)": "email address",
        "site open --source-url https://ada:secret@example.org": "no password",
        "site open --purpose a\u202eb": "printable",
    }
    paths = set(home.rglob("*"))
    for command, message in cases.items():
        code, _, err = run(*command.split())
        assert code and message in err, command
        assert set(home.rglob("*")) == paths


def test_only_the_organizer_of_a_public_run_gets_a_site_and_only_on_request(home: Path, text: Path, run: Run) -> None:
    create_tiny_run(home / "private", text)
    assert "--public" in run("site", "private")[2]
    create_tiny_run(home / "open", text, public=True)
    assert {path.name for path in home.iterdir()} == {"release", "config", "private", "open"}
    assert "has no installer" in run("site", "open")[1] and PAGE.exists()

    shutil.rmtree("config")
    assert run("config", "open", "--new-identity")[0] == 0
    assert "or an aggregator" in run("site", "open")[2]


def test_site_is_not_a_part_of_a_dataset_around_it(folder: RunFolder, home: Path) -> None:
    _, files = list_local_files(home, {})
    assert files and not any(file.name.startswith(SITE.name) for file in files)


def test_failure_of_a_running_node_is_one_notice_and_passes(folder: RunFolder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.ui.site.upkeep.MIN_PERIOD_S", 0.01)
    PAGE.unlink()
    PAGE.mkdir()
    notices: list[Notice] = []
    with keep_site_current(folder, notices.append) as listen:
        listen(Notice.info(Code.NODE_STARTED, "started"))
        wait_until(lambda: bool(notices), PAGE.exists)
        PAGE.rmdir()
        wait_until(PAGE.is_file, lambda: notices)
    assert len(notices) == 1 and PAGE.name in notices[0].text
