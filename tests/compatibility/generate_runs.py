"""Write the sample runs of a release, which all later versions must open and train on. `runs.py` lists them.

`python -m tests.compatibility.generate_runs` writes them to the version's folder beside this file, in a few minutes.
Run it for each release. **Never change the samples of an earlier version:** if their tests fail, fix the code.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import tarfile
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import spikemesh
from spikemesh.run.config.node_config import NodeConfig, get_changed_options
from spikemesh.run.folder import PORT, RunFolder
from spikemesh.run.handle import Run
from spikemesh.run.restore import keeper
from spikemesh.swarm.codec import PeerInfo, decode_ticket, encode_ticket
from testbed.hang import wait_until
from testbed.network.dataset_server import REPO
from tests.compatibility import runs
from tests.compatibility.generate import MINOR_VERSION, ROOT, check_is_anonymous, write_json
from tests.compatibility.runs import LOCAL, NUM_ROUNDS, ROUND_STEPS, TEXT

WORK_FOLDER = Path("/tmp/spikemesh-samples")
"""Nodes store absolute paths, so the samples are made at one that says nothing about this machine."""

NUM_TRIALS = 5
"""Each run is trained on this many times, in different orders of its data."""

BUDGET_TOKENS = 1_000_000
STEP_TOKENS = 4 * 32
ROUND_TOKENS = ROUND_STEPS * STEP_TOKENS
SMALL = {
    "model.vocab_size": 288,
    "model.d_model": 32,
    "model.embedding_divisor": 4,
    "model.d_ff": 32,
    "model.d_memory": 16,
    "train.inner_steps": ROUND_STEPS,
    "train.learning_rate": 0.005,  # At a higher rate, the loss would level off, and hide slower training.
    "train.budget_tokens": BUDGET_TOKENS,
}
PUBLIC = SMALL | {"model.density": 1.0, "outer.round_s": 0.2}
PRIVATE = SMALL | {
    "model.density": 0.5,
    "model.num_layers": 2,
    "train.optimizer": "muon",
    "train.tbptt_sequences": 4,
    "train.lr_base_fan_in": 16,
    "train.depth_lr_exponent": 1.0,
    "train.weight_decay": 0.02,
}

OPTIONS = {
    "data": "hf:owner/name",
    "column": "story",
    "allow-private-addresses": True,
    "hub-token-for": "owner/name",
    "own-hub-dataset": "owner/name",
    "eval-data": "hf:owner/other",
    "seed": 7,
    "train": False,
    "threads": 3,
    "device": "cuda:1",
    "precision": "bf16",
    "micro-batch": 16,
    "hours": "22-7",
    "max-load": 50,
    "yield-gpu": False,
    "only-idle": True,
    "pause-on-battery": False,
    "nice": 3,
    "for": "2h",
    "bind": "0.0.0.0:4433",
    "bucket": ["s3://name/folder"],
    "relay": "https://relay.example.org",
    "max-mbit": 5.0,
    "link": "250/40",
    "monthly-gb": 200.0,
    "name": "Zoë",
    "keep-gb": 1.5,
    "restore-gb": 2.5,
    "dashboard": False,
    "wandb": "project",
}


def make_text() -> bytes:
    """Return rows of simple sentences, in which a tiny model finds something to learn for many rounds."""
    rng = random.Random(0)
    people = ["Ada", "Bo", "Carmen", "Dmitri", "Eve", "Farid", "Grace", "Hugo"]
    verbs = ["finds", "paints", "carries", "loses", "repairs", "borrows", "watches", "hides"]
    things = ["a red kite", "the old boat", "seven lamps", "her blue coat", "a tiny drum", "the last apple"]

    def make_story() -> str:
        return " ".join(f"{rng.choice(people)} {rng.choice(verbs)} {rng.choice(things)}." for _ in range(4))

    return "".join(json.dumps({"text": make_story()}) + "\n" for _ in range(2000)).encode()


def train_until(node: Run, num_updates: int) -> None:
    """Stop a node once its run has this many updates."""
    with node:
        wait_until(lambda: len(node.log()) >= num_updates, node.statistics)


def score(run: Run) -> None:
    """End the run, so that its node scores the model at once."""
    run.steer(tokens=run.settings().num_tokens)
    wait_until(lambda: bool(run.validation_curve()), run.statistics, poll_s=runs.POLL_S)


def write_public_run() -> None:
    run = spikemesh.create("organizer", preset="tiny", overrides=PUBLIC, data=f"hf:{REPO}", public=True, relay="none")
    with spikemesh.join(run, train=False, name="olga", **LOCAL) as organizer:
        runs.train_guest(organizer, 3, name="gus")
        score(organizer)
        organizer.steer(tokens=BUDGET_TOKENS)


def write_private_run() -> dict[str, Any]:
    run = spikemesh.create("private", preset="tiny", overrides=PRIVATE, data=TEXT, relay="none")
    with mock.patch.object(keeper, "POLL_S", 0.01):
        train_until(spikemesh.join(run, buckets=["bucket"], name="ada", **LOCAL), 1)
    invite = decode_ticket(run.invite("bo"))
    ticket = encode_ticket(invite.run_id, [PeerInfo(id=invite.peers[0].id)], invite=invite.invite, relays="none")
    train_until(spikemesh.join(ticket, "bo", data=TEXT, buckets=["bucket"], name="bo", **LOCAL), len(run.log()) + 1)
    spikemesh.open("bo").sync()
    run.sync()
    train_until(spikemesh.join(run, **LOCAL), len(run.log()) + 1)
    with spikemesh.join(run, train=False, **LOCAL):
        score(run)
    run.steer(tokens=run.settings().num_tokens + NUM_ROUNDS * ROUND_TOKENS)
    run.sync()
    shutil.rmtree("bo")
    folder = RunFolder(run.path)
    # The bucket will be elsewhere.
    folder.write_config(folder.read_config().without_option("bucket").without_option("train"))
    points = {point.path.name: point.read_summary().digest for point in run.restore_points()}
    return {"ticket": ticket, "restore_points": points}


def write_options() -> dict[str, Any]:
    config = NodeConfig().with_options(OPTIONS)
    Path("options").mkdir()
    RunFolder(Path("options")).write_config(config)
    return {"options": get_changed_options(config)}


def forget_this_machine(folder: RunFolder) -> None:
    """Keep a node from using the ports of these runs, which will be another program's, and delete its cached text."""
    if peers := folder.read_peers():
        folder.write_peers(tuple(replace(peer, addresses=()) for peer in peers), folder.read_peer_proofs())
    for path in folder.path.rglob(PORT):
        path.unlink()
    shutil.rmtree(folder.path / "data-cache", ignore_errors=True)


def write_samples() -> dict[str, Any]:
    (WORK_FOLDER / TEXT).write_bytes(make_text())
    with runs.enter_samples(WORK_FOLDER):
        expected = write_private_run() | write_options()
        write_public_run()
        runs.train_attached(num_rounds=2)
        for name in runs.NODES:
            forget_this_machine(RunFolder(Path(name)))
        expected["nodes"] = {name: runs.describe(name) for name in runs.NODES}
        expected["first_losses"] = {name: runs.measure_loss(name) for name in ("organizer", "private")}
    return expected


def write_archive(path: Path) -> None:
    path.parent.mkdir(exist_ok=True)
    with tarfile.open(path, "w:xz") as archive:
        archive.add(WORK_FOLDER, ".", filter=lambda file: file.replace(deep=False, uid=0, gid=0, uname="", gname=""))


def train_copy(release: Path, kind: str, seed: int) -> float:
    with tempfile.TemporaryDirectory() as scratch, runs.enter_copy(release, Path(scratch, "copy")):
        return runs.TRAINERS[kind](seed)


def main() -> None:
    target = ROOT / MINOR_VERSION
    if (target / runs.EXPECTED).exists():
        raise SystemExit(f"{target} has runs. Delete them first, but only if that version has not been released.")
    os.environ["SPIKEMESH_PUBLIC_RELAYS"] = "none"
    os.environ["SPIKEMESH_POWER"] = "mains"
    WORK_FOLDER.mkdir()
    try:
        expected = write_samples()
        check_is_anonymous(WORK_FOLDER)
        write_archive(target / runs.ARCHIVE)
    finally:
        shutil.rmtree(WORK_FOLDER)
    expected["final_losses"] = {
        kind: [train_copy(target, kind, seed) for seed in range(NUM_TRIALS)] for kind in reversed(runs.TRAINERS)
    }
    write_json(target / runs.EXPECTED, {"version": spikemesh.__version__} | expected)


if __name__ == "__main__":
    main()
