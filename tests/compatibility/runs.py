"""Read the sample runs of a release, and train them on. The release that wrote them did both with this code.

`VERSION/runs.json` has what the release has read from the samples, and the losses that it has trained them to. The
samples are in `VERSION/runs.tar.xz`, because git on Windows would refuse a bucket's long names:

    organizer/, guest/      Two nodes of a public run, on a dataset of the Hub.
    private/                The admin's node of a private run on local text. It has a restore point.
    bucket/                 That run's bucket, through which a second member has trained.
    attached/               A worker that trains its own model with `attach`.
    keys/                   The admin keys and the backup files.
    options/config.toml     A node's options, none of which has its default value.
    text.jsonl              The dataset of both language models.

Every node was stopped early in its run. All functions work on the samples in the current folder.
"""

from __future__ import annotations

import contextlib
import math
import os
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from blake3 import blake3
from torch import nn

import spikemesh
from spikemesh.diloco.learner import Learner
from spikemesh.diloco.policy import Wait
from spikemesh.lm.dataset import read_validation_set
from spikemesh.public.aggregator import schedule
from spikemesh.public.guest.rounds import GuestRounds
from spikemesh.run.folder import RunFolder
from spikemesh.run.handle import Run
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.merged_weights import read_merged_weights
from testbed.hang import HANG_S, wait_until
from testbed.network.dataset_server import DatasetServer, serve_dataset
from tests.compatibility.generate import score_in_torch

ARCHIVE = "runs.tar.xz"
EXPECTED = "runs.json"

NUM_ROUNDS = 20
ROUND_STEPS = 4
NUM_SCORED_PASSAGES = 32
POLL_S = 0.1
TEXT = Path("text.jsonl")
LOCAL: dict[str, Any] = {"bind": "127.0.0.1:0", "threads": 1, "device": "cpu", "options": {"nice": 0}}


@contextlib.contextmanager
def enter_samples(folder: Path) -> Iterator[DatasetServer]:
    """Change into `folder`, use its admin keys, and serve its text as the Hub."""
    with (
        contextlib.chdir(folder),
        serve_dataset({TEXT.name: TEXT.read_bytes()}) as hub,
        mock.patch.dict(os.environ, {"HF_ENDPOINT": hub.url, ADMIN_KEYS_VARIABLE: str(folder / "keys")}),
    ):
        yield hub


@contextlib.contextmanager
def enter_copy(release: Path, copy: Path) -> Iterator[DatasetServer]:
    with tarfile.open(release / ARCHIVE) as archive:
        archive.extractall(copy, filter="data")
    with enter_samples(copy) as hub:
        yield hub


def read_passages(name: str) -> list[bytes]:
    folder = RunFolder(Path(name))
    return [*map(bytes, read_validation_set(folder.read_genesis(), folder))]


def read_credit(run: Run) -> dict[str, list[object]]:
    return {member.key: [member.name, member.num_updates, member.num_tokens] for member in run.members().members}


def describe(name: str) -> dict[str, Any]:
    """Return all that must stay the same in a node's folder."""
    run = spikemesh.open(name)
    facts = {
        "id": run.id,
        "digest": read_merged_weights(run.path).digest.hex(),
        "credit": read_credit(run),
        "updates": [entry.id for entry in run.log()],
        "tokens": [run.settings().num_tokens, run.settings().budget_tokens],
        "validation_curve": [[point.digest, point.bits_per_byte] for point in run.validation_curve()],
    }
    if name != "attached":
        facts["validation_set"] = blake3(b"\0".join(read_passages(name))).hexdigest()
    return facts


def measure_loss(name: str) -> float:
    """Return the loss of a run's language model on the start of its validation set, in nats per byte."""
    model = spikemesh.open(name).load_model()
    passages = read_passages(name)[:NUM_SCORED_PASSAGES]
    return sum(score_in_torch(model, passage.decode()) for passage in passages) / sum(map(len, passages))


def scale_lr(name: str, factor: float) -> None:
    if factor != 1:
        run = spikemesh.open(name)
        run.steer(lr=factor * run.settings().learning_rate)


def train_private(seed: int = 0, lr_factor: float = 1) -> float:
    """Train the private run to its end, and return its loss. The text has moved since the node last ran."""
    scale_lr("private", lr_factor)
    with spikemesh.join("private", data=TEXT, seed=seed, **LOCAL) as run:
        run.wait(HANG_S)
    return measure_loss("private")


def count_decided_updates() -> int:
    """Return the number of the guest's updates that have been merged or rejected."""
    stats = RunFolder(Path("guest")).read_statistics()
    return 0 if stats is None or stats.guest is None else stats.guest.num_submitted - stats.guest.num_pending


@contextlib.contextmanager
def pace_rounds(num_updates: int) -> Iterator[None]:
    """Make a guest independent of the machine's speed, although its rounds end by time.

    It takes `ROUND_STEPS` in each round, waits for the aggregate, and halts once it has sent `num_updates`.
    """
    find_wait = GuestRounds.find_wait
    count_steps_left = GuestRounds.count_steps_left

    def find_paced_wait(rounds: GuestRounds, learner: Learner) -> Wait | None:
        last = rounds.get_last_update()
        num_sent = 0 if last is None else last.seq
        may_train = learner.round_steps < ROUND_STEPS and count_decided_updates() >= num_sent and num_sent < num_updates
        return find_wait(rounds, learner) or (None if may_train else Wait(None, POLL_S))

    def go_on_until_full(rounds: GuestRounds, learner: Learner) -> float:
        return count_steps_left(rounds, learner) if learner.round_steps >= ROUND_STEPS else math.inf

    with (
        mock.patch.multiple(GuestRounds, find_wait=find_paced_wait, count_steps_left=go_on_until_full),
        mock.patch.object(schedule, "CLOSING_SHARE", 1.0),  # This only saves time.
    ):
        yield


def train_guest(organizer: Run, num_rounds: int, **options: Any) -> None:
    num_earlier = count_decided_updates()
    with pace_rounds(num_earlier + num_rounds), spikemesh.join(organizer.ticket, "guest", **LOCAL, **options) as guest:
        for count in range(num_earlier, num_earlier + num_rounds):  # Only a single round that takes long is a hang.
            wait_until(lambda count=count: count_decided_updates() > count, guest.statistics, poll_s=POLL_S)


def train_public(seed: int = 0, lr_factor: float = 1) -> float:
    """Let the guest train `NUM_ROUNDS`, and return the run's loss."""
    scale_lr("organizer", lr_factor)
    with spikemesh.join("organizer", train=False, **LOCAL) as organizer:
        train_guest(organizer, NUM_ROUNDS, seed=seed)
    return measure_loss("organizer")


def draw_examples(count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return inputs, (inputs[:, :2] * inputs[:, 2:]).sum(1, keepdim=True)


def train_attached(seed: int = 0, lr_factor: float = 1, num_rounds: int = NUM_ROUNDS) -> float:
    """Train a model that has buffers and a frozen parameter, and return its held-out loss."""
    model = nn.Sequential(nn.Linear(4, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 1))
    nn.init.zeros_(model[3].bias).requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.002 * lr_factor)
    options = {"bind": "127.0.0.1:0", "nice": 0}
    with spikemesh.attach(model, optimizer, "attached", sync_every=ROUND_STEPS, options=options) as swarm:
        for _ in range(num_rounds * ROUND_STEPS):
            inputs, targets = draw_examples(128, seed=1000 * (seed + 1) + swarm.step)
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
    inputs, targets = draw_examples(4096, seed=0)
    return nn.functional.mse_loss(model.eval()(inputs), targets).item()


NODES = ("organizer", "guest", "private", "attached")
TRAINERS: dict[str, Callable[..., float]] = {
    "public": train_public,
    "private": train_private,
    "attached": train_attached,
}
