"""Join and continue a run whose model is a file."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import spikemesh
from spikemesh.errors import ModelMismatch
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from testbed.hang import HANG_S, wait_until
from tests.lm.families.conftest import SOURCE, TEXT, write_source
from tests.run.moderated import LOOPBACK, invite_guest, join_elsewhere, train
from tests.test_docs_examples import ROOT, iter_commands
from tests.ui.cli.conftest import Run
from tests.ui.cli.test_membership import short_join  # noqa: F401

pytestmark = pytest.mark.long


@pytest.fixture
def created(tmp_path: Path) -> spikemesh.Run:
    model = write_source(tmp_path / "mine.py")
    return spikemesh.create(tmp_path / "founder", model=model, data=TEXT, tokens=20_000, public=True)


@pytest.fixture
def ticket(created: spikemesh.Run, remembered: Path) -> Iterator[str]:
    """The ticket of a trained run, on a machine that has forgotten the model's file."""
    with spikemesh.join(created, **LOOPBACK) as founder:
        founder.wait(HANG_S)
        shutil.rmtree(remembered)
        yield founder.ticket


def test_only_the_runs_code_trains(created: spikemesh.Run, ticket: str, tmp_path: Path, remembered: Path) -> None:
    folder = tmp_path / "worker"
    for model, message in [
        (None, "no code for the model family 'mine'"),
        (tmp_path / "absent.py", "no Python file"),
        (write_source(tmp_path / "renamed.py"), "does not train 'renamed'"),
        (write_source(tmp_path / "a/mine.py", SOURCE.replace("LeakyReLU", "ELU")), "another reference loss"),
        (write_source(tmp_path / "b/mine.py", SOURCE.replace("8", "9")), "tensor layout"),
        (write_source(tmp_path / "c/mine.py", SOURCE.replace("slope", "leak")), "Config lacks"),
    ]:
        events: list[spikemesh.Notice] = []
        with pytest.raises(ModelMismatch, match=message):
            join_elsewhere(ticket, folder, model=model, data=TEXT, on_event=events.append).leave()
        assert spikemesh.Code.DOWNLOADING_INITIAL_WEIGHTS not in [event.code for event in events]
        assert not folder.exists() and not remembered.exists()

    join_elsewhere(ticket, invite_guest(created, folder), model=tmp_path / "mine.py", data=TEXT).leave()
    created.steer(tokens="1B")
    created.pause()
    with join_elsewhere(ticket, folder) as worker:  # The file is remembered.
        wait_until(lambda: getattr(worker.statistics(), "num_own_updates", 0) > 0, worker.statistics)


def test_node_without_the_code_follows(created: spikemesh.Run, ticket: str, tmp_path: Path) -> None:
    digest = created.statistics().digest
    with join_elsewhere(ticket, tmp_path / "follower", train=False) as follower:
        wait_until(lambda: getattr(follower.statistics(), "digest", "") == digest, follower.statistics)


def test_file_of_another_run_is_named_and_can_be_replaced(created: spikemesh.Run, tmp_path: Path) -> None:
    other = write_source(tmp_path / "other/mine.py", SOURCE.replace("LeakyReLU", "ELU"))
    spikemesh.create(tmp_path / "second", model=other, data=TEXT)
    with pytest.raises(ModelMismatch, match=re.escape(str(other))):
        train(created)
    train(created, model=tmp_path / "mine.py")


def test_an_edit_of_the_file_reaches_doctor_and_the_next_run(created: spikemesh.Run, tmp_path: Path, run: Run) -> None:
    assert run("config", created.path, "--set", "train=false")[0] == 0
    model = write_source(tmp_path / "mine.py", SOURCE.replace("LeakyReLU", "ELU"))
    edited = spikemesh.create(tmp_path / "edited", model=model, data=TEXT)
    old, new = (RunFolder(handle.path).read_genesis().reference_losses for handle in (created, edited))
    assert old != new
    assert "another reference loss" in " ".join(run("doctor", created.path)[1].split())


def test_new_run_continues_the_same_function(created: spikemesh.Run, tmp_path: Path) -> None:
    train(created)
    with pytest.raises(ValueError, match=r"do not fit model\.slope"):
        spikemesh.create(tmp_path / "next", init_from=created, overrides={"model.slope": 0.5})
    new = spikemesh.create(tmp_path / "next", init_from=created, overrides={"model.dropout": 0.1})
    assert np.array_equal(read_merged_weights(new.path).theta, read_merged_weights(created.path).theta)
    assert train(new).statistics().num_updates > 0


def test_a_preset_of_another_shape_causes_a_warning(tmp_path: Path, run: Run) -> None:
    source = SOURCE.replace("8", "self.config.width").replace(
        "dropout: float = 0.0", "dropout: float = 0.0; width: int = 8"
    )
    old = spikemesh.create(tmp_path / "old", model=write_source(tmp_path / "wide.py", source), data=TEXT)
    (tmp_path / "wide.toml").write_text("[model]\nwidth = 16\n")
    code, out, _ = run("init", tmp_path / "new", "--from", old.path, "--preset", tmp_path / "wide.toml")
    assert code == 0 and "keeps the shape of" in out and "without --from" in out


def test_torchrun_takes_the_file(created: spikemesh.Run, tmp_path: Path) -> None:
    launch = [sys.executable, "-m", "torch.distributed.run", "--local-addr", "127.0.0.1", "--nproc-per-node", "2"]
    as_separate_machines = ["--no-python", "sh", "-c", 'SPIKEMESH_FAMILIES="$SPIKEMESH_FAMILIES-$RANK" exec "$@"', "sh"]
    join = [sys.executable, "-m", "spikemesh", "join", created.path, "--bind", LOOPBACK["bind"]]
    with subprocess.Popen([*launch, *as_separate_machines, *join, "--model", tmp_path / "mine.py"]) as process:

        def has_trained() -> bool:
            assert process.poll() is None
            return getattr(created.statistics(), "num_updates", 0) > 0

        try:
            wait_until(has_trained, created.statistics)
        finally:
            process.terminate()


@pytest.mark.usefixtures("short_join")
def test_the_guide_works(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """`testbed/installer/new_user.py` builds the guide's installer."""
    monkeypatch.chdir(tmp_path)
    page = (ROOT / "docs" / "how-to" / "own-architecture.md").read_text()
    source, *_ = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    Path("my_model.py").write_text(source)
    shutil.copytree(ROOT / "examples", "examples")
    for words in iter_commands(page, "python"):
        subprocess.run([sys.executable, *words], check=True, timeout=HANG_S)
    for words in iter_commands(page, "spikemesh"):
        if words[0] == "site":  # This needs a release and PyPI.
            continue
        if words[0] == "join":
            words += ["--bind", LOOPBACK["bind"]]
        if "TICKET" in words:
            with spikemesh.join("runs/gru", train=False) as founder:
                words[words.index("TICKET")] = founder.ticket
                code, _, err = run(*words, "--folder", "friend")
        else:
            code, _, err = run(*words)
        assert code == 0, (words, err)
