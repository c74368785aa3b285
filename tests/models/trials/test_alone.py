"""Training alone: its result, resuming, the curves, and comparing and promoting trials."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch
from urllib.request import urlopen

import pytest
from tensorboard.backend.event_processing.event_file_loader import EventFileLoader
from tensorboard.util.tensor_util import make_ndarray

import spikemesh
from spikemesh.errors import SpikemeshError, TicketError
from spikemesh.lm.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.curves.points import VALIDATION_LOSS, read_curves
from spikemesh.swarm.roles.scorer import Scorer
from spikemesh.swarm.transport.p2p import P2PTransport
from testbed.hang import HANG_S
from tests.ui.cli.conftest import Run, default_signals, run, text

__all__ = ["default_signals", "run", "text"]

pytestmark = pytest.mark.long

STEP_TOKENS = 128
ROUND_TOKENS = 4 * STEP_TOKENS
TOKENS = 8 * ROUND_TOKENS


@pytest.fixture(scope="module", autouse=True)
def no_transport() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.delattr(P2PTransport, "open")
        yield


@pytest.fixture(scope="module")
def trial(tmp_path_factory: pytest.TempPathFactory, text: Path) -> spikemesh.Run:
    root = tmp_path_factory.mktemp("trials")
    return spikemesh.train(root / "a", data=text, preset="tiny", tokens=TOKENS, seed=3, tensorboard=root / "logs")


def get_result(trained: spikemesh.Run) -> tuple[int, str, float]:
    point = trained.validation_curve()[-1]
    return point.num_tokens, point.digest, point.bits_per_byte


def test_final_loss_is_that_of_the_final_model(trial: spikemesh.Run) -> None:
    stats = trial.statistics()
    assert stats is not None
    loss = pytest.approx(spikemesh.evaluate(trial.path).bits_per_byte, abs=1e-3)
    assert get_result(trial) == (TOKENS, stats.digest, loss)
    assert not RunFolder(trial.path).is_running


def test_trial_spends_little_on_measuring(trial: spikemesh.Run) -> None:
    with patch.object(Scorer, "wait_for_final_point", autospec=True) as wait:
        spikemesh.train(trial.path)
    (scorer,) = wait.call_args.args
    records = read_records(trial.path)
    loss_changes = {record.body.loss_change for record in records.iter_newest(len(records))}
    assert (scorer.is_alone, loss_changes) == (True, {None})


def test_seed_decides_the_result(trial: spikemesh.Run, tmp_path: Path) -> None:
    assert get_result(spikemesh.train(tmp_path / "same", like=trial)) == get_result(trial)
    # With the same initial weights, only the order of the data can make a difference.
    other = spikemesh.train(tmp_path / "other", like=trial, options={"seed": 4})
    assert RunFolder(other.path).read_genesis().init_hash == RunFolder(trial.path).read_genesis().init_hash
    assert get_result(other) != get_result(trial)


def test_seed_decides_dropout(text: Path, tmp_path: Path) -> None:
    (tmp_path / "family.py").write_text(
        "import spikemesh\nfrom torch import nn\n\n"
        "class Dropping(spikemesh.Family):\n"
        "    name = 'dropping'\n\n"
        "    def build(self):\n"
        "        size = self.config.vocab_size\n"
        "        return nn.Sequential(nn.Embedding(size, 16), nn.Dropout(0.5), nn.Linear(16, size))\n"
    )
    overrides = {"model.vocab_size": 257, "train.inner_steps": 4, "train.batch_size": 4, "train.seq_len": 32}
    first = spikemesh.train(tmp_path / "a", data=text, model=tmp_path / "family.py", overrides=overrides, tokens=TOKENS)
    assert get_result(spikemesh.train(tmp_path / "b", like=first)) == get_result(first)


def test_interrupted_trial_resumes(trial: spikemesh.Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from spikemesh.lm.train import Trainer

    folder = tmp_path / "run"
    take_step = Trainer.train_step
    steps = []

    def count_step(trainer: Trainer, progress: float) -> object:
        steps.append(trainer.learner.step)
        if trainer.learner.step == 13:
            spikemesh.open(folder).pause()
        return take_step(trainer, progress)

    def interrupt_once_paused(_: str) -> None:
        stats = RunFolder(folder).read_statistics()
        if stats and stats.worker and stats.worker.state == "paused":
            raise KeyboardInterrupt

    monkeypatch.setattr(Trainer, "train_step", count_step)
    monkeypatch.setattr("spikemesh.models.trials.alone.PROGRESS_LINE_PERIOD_S", 0)
    with pytest.raises(KeyboardInterrupt):
        spikemesh.train(folder, like=trial, on_progress=interrupt_once_paused)
    assert len(steps) < TOKENS // STEP_TOKENS
    spikemesh.open(folder).resume()
    resumed = spikemesh.train(folder, like=trial)
    assert steps == [*range(TOKENS // STEP_TOKENS)]
    assert get_result(resumed)[2] == pytest.approx(get_result(trial)[2], abs=0.05)
    assert read_curves(folder)["train/learning_rate"] == read_curves(trial.path)["train/learning_rate"]


def test_only_the_same_options_resume(trial: spikemesh.Run, text: Path, tmp_path: Path) -> None:
    with pytest.raises(TicketError, match=r"train\.learning_rate"):
        spikemesh.train(trial.path, like=trial, overrides={"train.learning_rate": 0.5})
    with pytest.raises(TicketError, match="seed"):
        spikemesh.train(trial.path, data=text, preset="tiny", tokens=TOKENS)
    with pytest.raises(TicketError, match="other nodes"):
        spikemesh.train(spikemesh.create(tmp_path / "public", like=trial, public=True).path)


def test_diverging_trial_ends(trial: spikemesh.Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spikemesh.lm.train.config.TrainConfig.compute_max_change", lambda *_: 0.0)
    with pytest.raises(SpikemeshError, match="training has stopped"):
        spikemesh.train(tmp_path / "run", like=trial)


def test_each_point_is_written_once_at_its_tokens(trial: spikemesh.Run) -> None:
    spikemesh.train(trial.path)  # Starting again must repeat nothing.
    logged: dict[str, list[tuple[int, float]]] = {}
    for path in sorted((trial.path.parent / "logs").iterdir()):
        for event in EventFileLoader(str(path)).Load():
            for value in event.summary.value:
                if value.metadata.plugin_data.plugin_name != "hparams":
                    logged.setdefault(value.tag, []).append((event.step, make_ndarray(value.tensor).item()))

    def check(name: str, expected: list[tuple[int, float]]) -> None:
        assert logged[name] == [(tokens, pytest.approx(value)) for tokens, value in expected]

    check(VALIDATION_LOSS, [(point.num_tokens, point.bits_per_byte) for point in trial.validation_curve()])
    steps = range(STEP_TOKENS, TOKENS + 1, STEP_TOKENS)
    check("train/learning_rate", [*zip(steps, load_preset("tiny").train.iter_lrs(len(steps)), strict=True)])
    for name in ("train/gradient_norm", "loss/train_bits_per_byte", "spike_rate/blocks.0.hidden"):
        assert [tokens for tokens, value in logged[name] if value > 0] == [*steps]
    rounds = [*range(0, TOKENS + 1, ROUND_TOKENS)]
    assert [tokens for tokens, _ in logged["loss/held_out_bits_per_byte"]] == rounds
    assert [tokens for tokens, _ in logged["train/tokens_per_second"]] == rounds[1:]
    assert b"train.learning_rate" in path.read_bytes()
    for name, curve in read_curves(trial.path).items():
        check(name, curve)


def test_wandb_gets_the_curves_and_not_the_command_line(trial: spikemesh.Run, tmp_path: Path) -> None:
    from wandb.proto.wandb_internal_pb2 import Record

    environment = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "HOME": str(tmp_path)}
    command = [sys.executable, "-m", "spikemesh", "train", "run", "--like", trial.path, "--wandb", "tuning"]
    subprocess.run(
        [*command, "--name", "canary"], cwd=tmp_path, env=os.environ | environment, timeout=HANG_S, check=True
    )
    (path,) = (tmp_path / "run" / "wandb").glob("offline-run-*/*.wandb")
    assert not any(b"canary" in file.read_bytes() for file in [path, *path.parent.glob("files/*")])

    records = [Record.FromString(data) for data in read_leveldb_log(path.read_bytes())]
    start = next(record.run for record in records if record.HasField("run"))
    config = {item.key: json.loads(item.value_json) for item in start.config.update}
    assert (start.project, config["train.learning_rate"]) == ("tuning", load_preset("tiny").train.learning_rate)
    rows = [{item.key or item.nested_key[0]: json.loads(item.value_json) for item in r.history.item} for r in records]
    for name, curve in read_curves(tmp_path / "run").items():
        assert [(row["tokens"], row[name]) for row in rows if name in row] == curve


def read_leveldb_log(data: bytes) -> Iterator[bytes]:
    """Yield the records of a file of wandb. Each has parts with a header of 7 bytes, which stay within blocks."""
    block_bytes = 32768
    offset = 7
    record = b""
    while offset < len(data):
        if (left := -offset % block_bytes) < 7:
            offset += left
        end = offset + 7 + int.from_bytes(data[offset + 4 : offset + 6], "little")
        record += data[offset + 7 : end]
        if data[offset + 6] in (1, 4):  # A whole record, or its last part
            yield record
            record = b""
        offset = end


def test_compare_and_promote(trial: spikemesh.Run, run: Run, tmp_path: Path, text: Path) -> None:
    slow = tmp_path / "slow"
    code, out, _ = run("train", slow, "--like", trial.path, "--set", "train.learning_rate=0.001")
    loss = f"{get_result(spikemesh.open(slow))[2]:.4f}"
    assert code == 0 and loss in out.splitlines()[-1]

    heading, first, second = run("status", trial.path, slow)[1].splitlines()
    assert heading.split()[:3] == ["run", "train.learning_rate", "state"]
    assert first.split()[1] == "0.07" and second.split()[1:5] == ["0.001", "finished", "4.1k", loss]
    assert tomllib.loads(run("init", "--show", slow)[1])["train"]["learning_rate"] == 0.001

    with spikemesh.serve_dashboard([trial.path, slow]) as url, urlopen(url + "state", timeout=HANG_S) as response:
        chart = json.load(response)["charts"][0]
    assert chart["name"] == VALIDATION_LOSS and f"{chart['curves'][1][-1][1]:.4f}" == loss

    other = spikemesh.create(tmp_path / "other", preset="tiny", data=shutil.copy(text / "ast.py", tmp_path))
    assert "different validation sets" in run("status", slow, other.path)[1]
    assert run("dashboard", slow, other.path, "--report", tmp_path / "report.html")[0] == 0
    report = (tmp_path / "report.html").read_text("utf-8")
    assert loss in report and tmp_path.name not in report

    public = spikemesh.create(tmp_path / "public", like=slow, public=True, tokens="1M")
    old, new = RunFolder(slow).read_genesis(), RunFolder(public.path).read_genesis()
    assert (new.init_hash, new.model, new.dataset) == (old.init_hash, old.model, old.dataset)
    assert new.is_public and new.train == old.train | {"budget_tokens": 1_000_000}


def test_rehearsal_trains_guests_and_leaves_the_trial_alone(trial: spikemesh.Run, run: Run, tmp_path: Path) -> None:
    before = get_result(trial), set(trial.path.iterdir())
    code, out, _ = run("train", trial.path, "--guests", "2")
    assert code == 0 and (get_result(trial), set(trial.path.iterdir())) == before
    (loss,) = map(float, re.findall(r"2 guests reached ([\d.]+)", out))
    (speedup,) = map(float, re.findall(r"worth [a-z ]+ ([\d.]+) workers", out))
    untrained = spikemesh.evaluate(spikemesh.create(tmp_path / "untrained", like=trial).path).bits_per_byte
    assert loss < untrained - 0.1 and 0 < speedup < 4
    assert re.search(r"tried the learning rates .*0\.07, 0\.14", out) and "100 %)" not in out


def test_like_keeps_the_preset_that_the_trial_had(run: Run, tmp_path: Path, text: Path) -> None:
    preset = tmp_path / "preset.toml"
    preset.write_text(run("init", "--show", "tiny", "--tokens", str(ROUND_TOKENS))[1])
    first = spikemesh.train(tmp_path / "first", data=text, preset=preset)
    preset.write_text(preset.read_text().replace("learning_rate = 0.07", "learning_rate = 0.01"))
    assert run("init", tmp_path / "second", "--like", first.path)[0] == 0
    assert RunFolder(tmp_path / "second").read_genesis().train == RunFolder(first.path).read_genesis().train
    with pytest.raises(TicketError, match="preset"):
        spikemesh.train(first.path, data=text, preset=preset)


def test_two_ranks_train_one_trial(trial: spikemesh.Run, tmp_path: Path) -> None:
    """The ranks meet through a file, because the rendezvous of `torchrun` would listen on all interfaces."""
    script = (
        "import sys, spikemesh, torch.distributed as dist\n"
        "dist.init_process_group('gloo', f'file://{sys.argv[1]}/store', rank=int(sys.argv[2]), world_size=2)\n"
        "print(spikemesh.train(f'{sys.argv[1]}/run', like=sys.argv[3]).validation_curve()[-1].bits_per_byte)"
    )
    environment = os.environ | {"TORCHELASTIC_RUN_ID": "test", "WORLD_SIZE": "2", "GLOO_SOCKET_IFNAME": "lo"}
    commands = [[sys.executable, "-c", script, tmp_path, str(rank), trial.path] for rank in range(2)]
    ranks = [subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) for command in commands]
    try:
        losses = [float(rank.communicate(timeout=HANG_S)[0].split()[-1]) for rank in ranks]
    finally:
        for rank in ranks:
            rank.kill()
    assert losses[0] == losses[1] == pytest.approx(get_result(trial)[2], abs=0.05)
