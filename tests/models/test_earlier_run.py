"""Tests of what `init --from` takes over from an earlier run."""

from __future__ import annotations

import json
import re
import shutil
import threading
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from markdown_it import MarkdownIt
from msgspec.structs import replace

import spikemesh
from spikemesh.errors import InvalidData
from spikemesh.lm.dataset import list_dataset_names, read_run_dataset, read_validation_set
from spikemesh.models.card import Description, render_card
from spikemesh.models.earlier_run import EarlierRun
from spikemesh.models.loading import SavedModel, read_model
from spikemesh.notices import Code
from spikemesh.run.admin.credits import list_credited
from spikemesh.run.config.site_config import About, SiteConfig, read_site_config, write_site_config
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.swarm.codec.canonical import encode
from spikemesh.swarm.codec.records import decode_genesis
from spikemesh.swarm.crdt.records import MAX_CREDITED_WORKERS, MAX_EARLIER_DATASETS, Ancestry, CreditedWorker
from testbed.simulator.fixtures import GENESIS
from tests.run.moderated import add_update, create_tiny_run, make_noise
from tests.support.datasets import make_rows, to_json_lines
from tests.support.logs import find_logged
from tests.ui.cli.conftest import Run

VETERAN = CreditedWorker(name="veteran", key="0" * 16, is_guest=True, num_updates=9, num_tokens=9000)


@pytest.fixture
def old(tmp_path: Path, text: Path) -> spikemesh.Run:
    return create_tiny_run(tmp_path / "open", text, rounds=100, name="Open stories", public=True)


@pytest.fixture
def plain_server(tmp_path: Path) -> Iterator[str]:
    """The URL of what `python -m http.server` runs. It sends neither ranges nor ETags."""
    for number in range(2):
        rows = make_rows(range(500 * number, 500 * number + 500))
        (tmp_path / f"{number}.jsonl").write_bytes(to_json_lines(rows))
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def contribute(path: Path, signer: int, name: str) -> str:
    """Add an update of 100 tokens, and return its worker's key."""
    folder = RunFolder(path)
    record = add_update(folder, signer, make_noise(folder, 1e-3, signer), name=name, num_tokens=100)
    return record.body.signer.hex()


def read_credit(path: Path) -> dict[str, int]:
    workers, _ = list_credited(read_records(path))
    return {worker.name: worker.num_tokens for worker in workers}


def read_card(path: Path) -> str:
    model = SavedModel(path)
    return render_card(Description(""), model.merged)


def continue_with(old: spikemesh.Run, ancestry: Ancestry) -> Path:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(EarlierRun, "make_ancestry", lambda _: ancestry)
        return spikemesh.create(old.path.with_name("forged"), init_from=old).path


@pytest.mark.long
def test_a_public_run_keeps_its_name_credit_and_settings_over_generations(
    old: spikemesh.Run, tmp_path: Path, run: Run
) -> None:
    ada = contribute(old.path, 1, "ada")
    old.ban(contribute(old.path, 2, "mallory"))
    old.steer(lr=0.003, round_s=30, round_steps=3, tokens=1)
    site = SiteConfig(about=About(organizer="The Story Club", license="MIT"), has_sample=False)
    write_site_config(old.path, site)
    assert run("init", tmp_path / "second", "--from", old.path)[0] == 0
    page = (tmp_path / "second-site" / "index.html").read_text("utf-8")
    assert "The Story Club" in page and ada[:8] in page and "mallory" not in page
    contribute(tmp_path / "second", 3, "bob")
    third = spikemesh.create(tmp_path / "third", init_from=tmp_path / "second")
    contribute(third.path, 4, "cy")

    genesis = RunFolder(third.path).read_genesis()
    assert genesis.is_public and genesis.name == "Open stories" and read_site_config(third.path) == site
    assert (genesis.train["learning_rate"], genesis.round_s, genesis.train["inner_steps"]) == (0.003, 30, 3)
    assert genesis.budget_tokens == RunFolder(old.path).read_genesis().budget_tokens
    assert read_credit(third.path) == {"ada": 100, "bob": 100, "cy": 100}
    assert "`ada`" in read_card(third.path)
    third.ban(ada)
    assert read_credit(third.path).keys() == {"bob", "cy"}

    options = ("--private", "--name", "Closed", "--set", "train.learning_rate=0.001")
    assert run("init", tmp_path / "closed", "--from", tmp_path / "second", *options)[0] == 0
    assert RunFolder(tmp_path / "closed").read_config().train, "only the organizer of a public run does not train"
    genesis = RunFolder(tmp_path / "closed").read_genesis()
    assert not genesis.is_public and genesis.round_s is None and read_site_config(tmp_path / "closed") is None
    assert genesis.name == "Closed" and genesis.train["learning_rate"] == 0.001


@pytest.mark.parametrize("options", [{"guests": 200}, {"overrides": {"model.density": 1}}])
def test_other_traffic_gets_new_rounds(old: spikemesh.Run, tmp_path: Path, options: dict[str, Any]) -> None:
    old.steer(round_s=30)
    run = spikemesh.create(tmp_path / "next", init_from=old, **options)
    assert RunFolder(run.path).read_genesis().round_s is None


def test_a_run_expects_the_guests_of_the_earlier_one(
    old: spikemesh.Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create(name: str, **options: Any) -> float:
        run = spikemesh.create(tmp_path / name, init_from=old, link="1/1", **options)
        return RunFolder(run.path).read_genesis().min_round_s

    usual_s = create("usual")
    crowded_s = create("crowded", guests=250)
    aggregates = [Mock(body=Mock(aggregate=range(num_guests))) for num_guests in (3, 250, 240)]
    earlier = EarlierRun(RunFolder(old.path), Mock(iter_newest=lambda _: aggregates), Mock())
    num_guests = earlier.count_recent_guests()
    monkeypatch.setattr(EarlierRun, "count_recent_guests", lambda _: num_guests)
    assert create("inherited") == crowded_s > usual_s


@pytest.mark.parametrize(
    ("tokens", "overrides", "factor"),
    [(400, {}, 1), (100, {}, 1 / 2), (4, {}, 1 / 10), (4, {"train.learning_rate": 0.07}, 1)],
)
def test_a_short_continuation_starts_at_a_lower_rate(
    old: spikemesh.Run, tmp_path: Path, tokens: int, overrides: dict[str, float], factor: float
) -> None:
    for signer in range(1, 5):
        contribute(old.path, signer, "ada")

    new = spikemesh.create(tmp_path / "new", init_from=old, public=False, tokens=tokens, overrides=overrides)

    assert new.settings().learning_rate == pytest.approx(factor * old.settings().learning_rate)


@pytest.mark.long
def test_a_restore_point_passes_on_its_own_credit_and_the_newest_decisions(
    old: spikemesh.Run, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    contribute(old.path, 1, "ada")
    mallory = contribute(old.path, 2, "mallory")
    old.sync()
    point = old.restore_points()[-1].path
    saved = point.read_bytes()
    contribute(old.path, 3, "late")
    old.ban(mallory)
    old.steer(lr=0.003)
    point.write_bytes(saved)  # Newer points may have replaced it.

    new = spikemesh.create(tmp_path / "new", init_from=point)
    genesis = RunFolder(new.path).read_genesis()
    assert genesis.is_public and genesis.train["learning_rate"] == 0.003
    assert find_logged(caplog, Code.NEWER_SETTINGS_KEPT)
    assert read_credit(new.path).keys() == {"ada"}

    for state_file in old.path.glob("state"):
        state_file.write_bytes(b"damaged")
    rescued = spikemesh.create(tmp_path / "rescued", init_from=point)
    assert read_credit(rescued.path).keys() == {"ada", "mallory"}

    with zipfile.ZipFile(shutil.copy(point, tmp_path)) as whole, zipfile.ZipFile(point, "w") as weights_only:
        for name in set(whole.namelist()) - {"manifest"}:
            weights_only.writestr(name, whole.read(name))
    spikemesh.create(tmp_path / "bare", init_from=point)
    assert find_logged(caplog, Code.EARLIER_HISTORY_LOST)


@pytest.mark.long
@pytest.mark.parametrize("starts_locally", [False, True])
def test_the_current_dataset_is_kept_with_the_first_validation_set(
    plain_server: str, tmp_path: Path, text: Path, run: Run, starts_locally: bool
) -> None:
    first = text if starts_locally else f"{plain_server}/0.jsonl"
    second = f"{plain_server}/1.jsonl".replace("127.0.0.1", "localhost")
    old = RunFolder(create_tiny_run(tmp_path / "old", text, data=first).path)
    assert run("admin", "steer", old.path, "--data", second, "--yes")[0] == 0
    new = RunFolder(spikemesh.create(tmp_path / "new", init_from=old.path).path)

    roster = read_records(old.path).roster
    assert read_run_dataset(new.read_genesis()) == read_run_dataset(roster.genesis, roster.settings)
    passages = read_validation_set(roster.genesis, old)
    assert passages and read_validation_set(new.read_genesis(), new) == passages
    names = list_dataset_names(read_records(new.path).roster)
    assert len(names) == 2 and all(name in read_card(new.path) for name in names)


def test_earlier_credit_is_bounded_and_leaves_room_for_newcomers(old: spikemesh.Run) -> None:
    second = continue_with(old, Ancestry(workers=(VETERAN,) * MAX_CREDITED_WORKERS, num_other_workers=7))
    contribute(second, 1, "newcomer")
    assert "newcomer" in read_credit(second)
    ancestry = EarlierRun.read(second, print).make_ancestry()
    assert len(ancestry.workers) == MAX_CREDITED_WORKERS and ancestry.num_other_workers == 8


def test_forged_names_put_no_markup_on_the_card(old: spikemesh.Run) -> None:
    name = "`<b>\n\n[a](b)"
    forged = continue_with(old, Ancestry(workers=(replace(VETERAN, name=name),), datasets=(name, f"hf:a/b){name}")))
    html = MarkdownIt("commonmark").enable("table").render(read_card(forged))
    assert not {"a", "b"} & set(re.findall(r"<(\w+)", html))


@pytest.mark.parametrize(
    "fields",
    [
        {"workers": (VETERAN,) * (MAX_CREDITED_WORKERS + 1)},
        {"workers": (replace(VETERAN, key="`<b>" * 4),)},
        {"workers": (replace(VETERAN, num_tokens=-1),)},
        {"num_other_workers": -1},
        {"datasets": ("",) * (MAX_EARLIER_DATASETS + 1)},
        {"datasets": ("x" * 1000,)},
    ],
)
def test_an_invalid_ancestry_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidData, match="earlier"):
        decode_genesis(encode(replace(GENESIS, ancestry=Ancestry(**fields))))


def test_a_grown_run_keeps_its_logits_and_its_credit(old: spikemesh.Run, tmp_path: Path, run: Run) -> None:
    contribute(old.path, 1, "ada")
    toml = tmp_path / "large.toml"
    toml.write_text("[model]\nvocab_size = 512\nd_model = 64\nd_ff = 192\nnum_layers = 2\ndensity = 1.0\n")
    wider = spikemesh.create(tmp_path / "wider", init_from=old, preset=toml)
    code, out, _ = run("init", tmp_path / "deeper", "--from", wider.path, "--set", "model.num_layers=3")
    assert code == 0 and "the model grows from" in out

    config = read_model(tmp_path / "deeper").config
    assert (config.vocab_size, config.d_model, config.d_ff, config.num_layers) == (257, 64, 192, 3)
    assert read_credit(tmp_path / "deeper") == {"ada": 100}
    tokens = torch.tensor([[*b"Once up"]])
    logits, _ = spikemesh.open(tmp_path / "deeper").load_model()(tokens)
    torch.testing.assert_close(logits, old.load_model()(tokens)[0], atol=1e-4, rtol=0)


def test_a_shape_that_cannot_be_reached_is_refused_with_one_that_can(tmp_path: Path, run: Run) -> None:
    command = "init", tmp_path / "new", "--from", "storybook", "--preset", "nano"
    with pytest.raises(ValueError, match=r"are for model\.d_model=320.* do not fit model\.d_model=160") as error:
        spikemesh.create(tmp_path / "new", init_from="storybook", preset="nano")
    assert not (tmp_path / "new").exists()
    fixes = re.findall(r"--set model\.\w+=[\d.]*\d", str(error.value))
    assert run(*command, *" ".join(fixes).split())[0] == 0


def test_generate_assumes_nothing_about_a_runs_text(old: spikemesh.Run, run: Run) -> None:
    assert json.loads(run("generate", old.path, "--length", "5", "--json")[1])["prompt"] == ""
    assert run("generate", old.path, "--watch", "--length", "0")[0] == 0
