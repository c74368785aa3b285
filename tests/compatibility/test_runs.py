"""The runs that each release has stored open whole, and train on as well as they did then. `runs.py` lists them."""

from __future__ import annotations

import asyncio
import json
import shutil
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import spikemesh
from spikemesh.lm.data import Corpus, reader
from spikemesh.lm.dataset_setup import make_run_dataset
from spikemesh.lm.train.optimizer import InnerOptimizer
from spikemesh.lm.worker_data import OpenDataset, load_own_dataset
from spikemesh.models.earlier_run import EarlierRun
from spikemesh.models.model_functions import LANGUAGE_MODEL
from spikemesh.notices import Code
from spikemesh.run.config.node_config import NodeConfig, read_node_config
from spikemesh.run.folder import DATA_CACHE, RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.merged_weights import read_merged_weights, read_records
from spikemesh.run.monitor.event_log import read_events
from spikemesh.run.recover.backup_file import get_backup_file_path, read_backup_file
from spikemesh.run.recover.steps import download_run, finish_recovery, write_folder
from spikemesh.swarm.crdt import Genesis
from spikemesh.swarm.crdt.guest_list import AdmissionRules, derive_code
from testbed.hang import wait_until
from tests.compatibility import runs
from tests.compatibility.generate import ROOT
from tests.compatibility.runs import LOCAL, NODES, TRAINERS, describe
from tests.support.datasets import write_files
from tests.ui.cli.conftest import Run, run

__all__ = ["run"]

VERSIONS = sorted(path.parent.name for path in ROOT.glob(f"*/{runs.EXPECTED}"))
ALLOWED_NOISE = 0.08
"""The share by which a loss may exceed the mean of a release's trials, which differ in the order of their data."""

Expected = dict[str, Any]


@pytest.fixture(params=VERSIONS)
def expected(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Expected]:
    """Change into a copy of one release's samples, and return what that release has read from them."""
    with runs.enter_copy(ROOT / request.param, tmp_path / "samples"):
        yield json.loads((ROOT / request.param / runs.EXPECTED).read_bytes())


def compute_max_loss(losses: list[float]) -> float:
    """Return the highest loss that is no worse than those of a release's trials."""
    return (1 + ALLOWED_NOISE) * statistics.mean(losses)


def test_allowed_noise_covers_the_trials(expected: Expected) -> None:
    for losses in expected["final_losses"].values():
        assert statistics.mean(losses) + 4 * statistics.stdev(losses) < compute_max_loss(losses)


@pytest.mark.parametrize("name", NODES)
def test_folder_has_the_same_digest_credit_and_validation_set(expected: Expected, name: str, run: Run) -> None:
    assert describe(name) == expected["nodes"][name]
    code, output, _ = run("status", name)
    assert code == 0 and spikemesh.open(name).statistics().digest[:10] in output


@pytest.mark.usefixtures("expected")
def test_sum_of_a_guests_tokens_begins_with_its_credit(run: Run) -> None:
    code, output, _ = run("status", "guest", "--json")
    guest = json.loads(output)["guest"]
    assert code == 0 and guest["num_trained_tokens"] == guest["num_credited_tokens"] > 0


TEXTS = {
    "a.txt": b"One.\r\n <|endoftext|> Two\x92s." + b" More." * 200,
    "b.txt": b"One.\r\n <|endoftext|> Two.",
    "c.jsonl": b'{"instruction": "Add.", "output": "3"}',
    "d.jsonl": b'{"output": [{"role": "human", "content": "a"}, {"role": "gpt", "content": "b", "weight": 0}]}',
}


@pytest.mark.usefixtures("expected")
def test_run_reads_its_text_as_before(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the hashes of its validation documents would no longer match, and it would train on them."""
    new_dataset = make_run_dataset(Corpus.load(runs.TEXT)).description
    monkeypatch.setattr(reader, "HELD_OUT_PERCENT", 0)
    config = NodeConfig(data=str(write_files(Path("texts").absolute(), TEXTS)), column="output")
    folder = RunFolder(Path("private"))
    dataset = load_own_dataset(folder, config, is_explicit=True)

    def read(genesis: Genesis) -> set[bytes]:
        def render(messages: Any, tools: Any) -> bytes:
            return " ".join(f"{turn['role']} {turn['content']}{turn.get('weight', '')}" for turn in messages).encode()

        return set(map(bytes, OpenDataset(dataset, genesis, folder, render).pieces.load(0).documents))

    assert read(folder.read_genesis()) == {TEXTS["a.txt"], TEXTS["b.txt"], b"3", b"human a gpt b"}
    shutil.rmtree(folder.path / DATA_CACHE)
    new = msgspec.structs.replace(folder.read_genesis(), dataset=new_dataset)
    assert read(new) == {b"One.", b"Two.", b"user Add. assistant 3", b"user a assistant b0"}


def test_weights_define_the_same_model(expected: Expected) -> None:
    for name, loss in expected["first_losses"].items():
        assert runs.measure_loss(name) == pytest.approx(loss, rel=1e-3)


@pytest.mark.long  # The bucket's URL needs s3fs.
def test_options_keep_their_values(expected: Expected) -> None:
    assert read_node_config(Path("options")) == NodeConfig().with_options(expected["options"])


def test_guests_with_credit_are_approved_and_strangers_are_not(expected: Expected) -> None:
    records = read_records(Path("organizer"))
    assert records.guests and all(map(records.admits_guest, records.guests))
    assert not records.admits_guest(bytes(32))
    carried = EarlierRun.read(Path("organizer"), print).carry_over(AdmissionRules())
    assert {voucher.code for voucher in carried.vouchers} == set(map(derive_code, records.guests))


def test_run_rolls_back_to_its_restore_point(expected: Expected) -> None:
    private = spikemesh.open("private")
    (point,) = private.restore_points()
    digest = expected["restore_points"][point.path.name]
    assert read_merged_weights(point.path).digest.hex() == digest != describe("private")["digest"]
    private.rollback(point.path)
    assert describe("private")["digest"] == digest


@pytest.mark.long
def test_newcomer_joins_through_the_bucket(expected: Expected) -> None:
    old = expected["nodes"]["private"]
    with spikemesh.join(expected["ticket"], "new", buckets=["bucket"], train=False, **LOCAL) as node:
        wait_until(lambda: len(node.log()) == len(old["updates"]), node.statistics)
    new = spikemesh.open("new")
    assert read_merged_weights(new.path).digest.hex() == old["digest"]
    assert runs.read_credit(new) == old["credit"]


@pytest.mark.long
def test_newcomer_joins_the_organizer(expected: Expected) -> None:
    old = expected["nodes"]["organizer"]
    with (
        spikemesh.join("organizer", train=False, **LOCAL) as organizer,
        spikemesh.join(organizer.ticket, "new", train=False, **LOCAL) as node,
    ):
        wait_until(lambda: len(node.log()) == len(old["updates"]), node.statistics)
    assert describe("new") == old


@pytest.mark.long
def test_backup_file_brings_the_run_back(expected: Expected, monkeypatch: pytest.MonkeyPatch) -> None:
    backup = read_backup_file(get_backup_file_path(RunFolder(Path("private")).read_genesis()))
    monkeypatch.setenv(ADMIN_KEYS_VARIABLE, str(Path("new-keys").absolute()))
    folder = RunFolder(Path("new"))
    write_folder(backup, folder, {"bind": LOCAL["bind"], "bucket": [str(Path("bucket").absolute())]})
    asyncio.run(download_run(folder, LANGUAGE_MODEL, num_witnesses=0, report=lambda _: None))
    finish_recovery(folder)
    assert describe("new") == expected["nodes"]["private"]
    assert spikemesh.open("new").steer(lr=0.01).changes, "it has the admin key"


@pytest.mark.long
@pytest.mark.parametrize("kind", TRAINERS)
def test_run_trains_on_to_a_loss_that_is_no_worse(
    expected: Expected, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    load_state = InnerOptimizer.load_state
    were_moments_loaded = []

    def record_loading(optimizer: InnerOptimizer, state: Any) -> bool:
        were_moments_loaded.append(load_state(optimizer, state))
        return were_moments_loaded[-1]

    monkeypatch.setattr(InnerOptimizer, "load_state", record_loading)
    assert TRAINERS[kind]() <= compute_max_loss(expected["final_losses"][kind])
    # Training would soon make up for a fresh optimizer or a discarded file, so the loss does not show those.
    assert were_moments_loaded == ([] if kind == "attached" else [True])
    assert not [event for name in NODES for event in read_events(Path(name)) if event.code is Code.FILE_DAMAGED]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["private", "attached"])  # The public run would take three times as long.
def test_half_the_learning_rate_is_worse(expected: Expected, kind: str) -> None:
    assert TRAINERS[kind](lr_factor=1 / 2) > compute_max_loss(expected["final_losses"][kind])
