"""Run every command of docs/how-to/moderate.md from "Name sealers" on, in order, on a real group."""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path

import numpy as np
import pytest

import spikemesh
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.merged_weights import read_merged_weights, read_records
from tests.run.admin.group import get_digest, get_key, start_group, wait_for_same_records
from tests.run.moderated import create_tiny_run
from tests.test_docs_examples import ROOT, SHELL_BLOCK
from tests.ui.cli.conftest import Run
from tests.ui.cli.test_membership import short_join  # noqa: F401

EXTRA_FLAGS = {
    "join": ["--no-train", "--bind", "127.0.0.1:0"],
    "admin sealer": ["--yes"],
    "admin ban": ["--yes"],
}


class Guide:
    """Runs the page section by section, after replacing each key of `values` in its commands."""

    def __init__(self, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
        page = (ROOT / "docs" / "how-to" / "moderate.md").read_text()
        self.sections = re.split(r"^## ", page[page.index("## Name sealers") :], flags=re.MULTILINE)[1:]
        self.values: dict[str, str] = {}
        self._run = run
        self._monkeypatch = monkeypatch

    def follow(self, title: str) -> str:
        """Run the commands of the next section, and return their output."""
        section = self.sections.pop(0)
        assert section.startswith(f"{title}\n")
        lines = "".join(SHELL_BLOCK.findall(section)).splitlines()
        return "".join(self._execute(line) for line in lines)

    def _execute(self, line: str) -> str:
        for placeholder, value in self.values.items():
            line = line.replace(placeholder, value)
        program, *words = shlex.split(line)
        if program == "mv":
            shutil.move(*words)
            return ""
        if program == "export":
            self._monkeypatch.setenv(*words[0].split("="))
            return ""
        assert program == "spikemesh"
        subcommand = " ".join(words[:2]) if words[0] == "admin" else words[0]
        code, out, err = self._run(*words, *EXTRA_FLAGS.get(subcommand, []))
        assert code == 0, (line, err)
        return out


@pytest.mark.long
@pytest.mark.usefixtures("short_join")
def test_the_guide_works(tmp_path: Path, text: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(ADMIN_KEYS_VARIABLE)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / ".config"))
    (tmp_path / "usb").mkdir()
    admin = create_tiny_run(tmp_path / "runs" / "mine", text)
    guide = Guide(run, monkeypatch)
    with start_group(admin.path) as group:
        founder, alice, bob = map(get_key, (admin, group.alice, group.bob))
        guide.values = {"4c34cb91c4": founder[:10], "ecfccbd4b6": alice[:10], "3fa85c01d2": bob[:10]}
        guide.values |= {"~": str(tmp_path), "/media": str(tmp_path)}

        assert alice in guide.follow("Name sealers")
        wait_for_same_records(admin, group.alice, group.bob)
        assert set(group.alice.members().sealers) == {founder, alice, bob}
        backup = shutil.copytree(admin.path, tmp_path / "backup")

        assert guide.follow("Keep the admin key offline").startswith("spikemesh")
        assert admin.admin_key_path.is_relative_to(tmp_path / "usb")

        wait_for_same_records(admin, group.alice, group.bob)
        digest = group.let_bob_forge()
        (pin,) = (point for point in group.alice.restore_points() if point.is_pinned)
        shutil.copy(pin.path, "from-alice.zip")
        # The admin was offline, so without Alice's point a removal would keep the forgery.
        preview = run("admin", "sealer", admin.path, bob, "--remove")[1]
        assert "could not check the sum of the first 2 updates" in preview and "no other sealer" not in preview
        assert admin.rollback(Path("from-alice.zip"), dry_run=True).num_reached_sealers == 2
        assert pin.path.name in guide.follow("If a sealer forges a sum")
        wait_for_same_records(admin, group.alice, group.bob)
        assert {get_digest(node) for node in (admin, group.alice, group.bob)} == {digest}

        guide.follow("If a laptop is lost or stolen")
        assert group.alice.members().revoked_invites == ("bob",)

        shutil.rmtree(admin.path)
        shutil.copytree(backup, admin.path)
        guide.values["TICKET"] = group.alice.ticket
        guide.follow("If your folder is lost")
        assert group.alice.members().sealers == (alice,)
        for node in (admin, group.alice, spikemesh.open("runs/again")):
            assert read_records(node.path).roster.banned == {bytes.fromhex(bob)}
            assert get_digest(node) == digest

        guide.values["POINT"] = str(group.alice.restore_points()[0].path)
        guide.follow("If the admin key is lost or stolen")
    theta = read_merged_weights(group.alice.path).theta
    for name in ("next", "rescued"):
        assert np.array_equal(read_merged_weights(tmp_path / "runs" / name).theta, theta)
    assert not guide.sections
