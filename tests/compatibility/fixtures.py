"""Write the files of a release that all later versions must read.

`python -m tests.compatibility.fixtures` writes them to a new folder beside this file, named after the minor version.
Never change or write again the folder of a version that has been released. Its keys and its ticket guard nothing.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

import msgspec
import torch
from safetensors.torch import save_file

import spikemesh
from spikemesh.kernels.merge.methods import METHODS
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.merged_weights import read_merged_weights, read_records
from tests.hang import wait_until
from tests.run.moderated import BOB, DESKTOP, LAPTOP, LOOPBACK, add_update, make_noise, set_options
from tests.support.sim.fixtures import peer_id

ROOT = Path(__file__).parent
TEXT = "".join(f"{number} times {number} is {number * number}.\n" for number in range(300))
NUM_ATTACHED_STEPS = 6

OVERRIDES = {
    "model.d_model": 16,
    "model.d_ff": 16,
    "model.ngram_rows": 16,
    "model.fast_weight_heads": 1,
    "model.column_embedding": True,
    "train.inner_steps": 100,
    "train.warmup_ratio": 0.0,
    "train.num_rounds": 100_000,
}
"""A very small model with every optional part, in a run that later versions can continue."""

NOT_PROMISED = ("lock", "commands", "status.json", "events.jsonl", "history.jsonl", "members.json", "model_sample.json")
"""The files of a node's folder that only report on it."""


class Expected(msgspec.Struct, frozen=True):
    """What the version that wrote the files has read from them. Digests and ids are in hex."""

    run_id: str
    digest: str
    """The digest of the run's merged weights, in its folder and in its bucket."""
    num_updates: int
    attached_digest: str
    bits_per_byte: dict[str, float]
    """The loss of each model file on `text.txt`, by the file's name."""


def read_digest(folder: Path) -> str:
    return read_merged_weights(folder).digest.hex()


def wait_for_own_updates(node: spikemesh.Run, num_updates: int) -> None:
    """Wait until the run has at least this many updates of a running node."""

    def has_published() -> bool:
        statistics = node.statistics()
        return statistics is not None and statistics.num_own_updates >= num_updates

    wait_until(has_published, node.statistics)


def train_attached(folder: Path) -> None:
    """Train a model that has buffers, in a new run or in the one that `folder` holds."""
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with spikemesh.attach(model, optimizer, folder, sync_every=3, options={"bind": LOOPBACK["bind"]}):
        for _ in range(NUM_ATTACHED_STEPS):
            optimizer.zero_grad()
            model(torch.randn(16, 4)).square().mean().backward()
            optimizer.step()


def write_run() -> None:
    """Write a run that has every kind of decision, sealed updates and a tail, and also its bucket and ticket."""
    run = spikemesh.create("run", preset="tiny", data="text.txt", overrides=OVERRIDES)
    folder = RunFolder(run.path)
    set_options(run.path, LOOPBACK)
    run.invite("alice")
    retracted = add_update(folder, LAPTOP, make_noise(folder, 1e-3, 1), "alice")
    add_update(folder, BOB, make_noise(folder, 1e-3, 2), "alice")
    rolled_back = add_update(folder, DESKTOP, make_noise(folder, 1e-3, 3), "alice")
    run.retract([retracted.id.hex()])
    run.rollback(rolled_back.id.hex())
    run.ban(peer_id(BOB).hex())
    run.add_sealer(peer_id(LAPTOP).hex())

    Path("bucket").mkdir()
    with spikemesh.join(run, buckets=["bucket"]) as node:
        wait_for_own_updates(node, 2)
        Path("ticket.txt").write_text(node.ticket + "\n")
    # The saved paths of the dataset and the bucket are those of this machine.
    folder.write_config(NodeConfig().with_options(LOOPBACK))


def write_models() -> dict[str, float]:
    """Write the run's model in each weight format, and return the loss of each file."""
    model = spikemesh.open("run").load_model()
    losses = {}
    for weight_format in ("float", "int8", "int4"):
        path = model.save_pretrained(f"models/{weight_format}.safetensors", quantize=weight_format)
        losses[path.name] = spikemesh.evaluate(path, "text.txt").bits_per_byte
    return losses


def write_merges() -> None:
    """Write four sparse checkpoints, and their merge under each method."""
    Path("inputs").mkdir()
    Path("merged").mkdir()
    for index in range(4):
        weight = torch.randn(8, 8) * (torch.rand(8, 8) < 0.7)
        save_file({"weight": weight, "bias": torch.randn(8).bfloat16()}, f"inputs/{index}.safetensors")
    inputs = sorted(Path("inputs").iterdir())
    for method in METHODS:
        spikemesh.merge(inputs, out=f"merged/{method}.safetensors", method=method)


def write_all() -> None:
    """Write all files to the current folder."""
    torch.manual_seed(0)
    Path("text.txt").write_text(TEXT)
    write_run()
    train_attached(Path("attached"))
    write_merges()
    run = spikemesh.open("run")
    expected = Expected(
        run_id=run.id,
        digest=read_digest(run.path),
        num_updates=len(list(read_records(run.path).iter_visible())),
        attached_digest=read_digest(Path("attached")),
        bits_per_byte=write_models(),
    )
    Path("expected.json").write_bytes(msgspec.json.format(msgspec.json.encode(expected)) + b"\n")


def main() -> None:
    minor_version = spikemesh.__version__.rpartition(".")[0]
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        os.environ[ADMIN_KEYS_VARIABLE] = str(Path(scratch) / "admin-keys")
        os.environ["SPIKEMESH_PUBLIC_RELAYS"] = "none"
        write_all()
        shutil.copytree(scratch, ROOT / minor_version, ignore=shutil.ignore_patterns(*NOT_PROMISED))


if __name__ == "__main__":
    main()
