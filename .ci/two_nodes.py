"""Synchronize two `spikemesh join` processes over loopback, in an installation without torch.

Initialization and training need torch. The run therefore starts from random weights, and this script writes random
updates into the nodes' folders while they are stopped.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import numpy as np
from blake3 import blake3

from spikemesh.lm.create import PretrainedModel, create_run_from_model
from spikemesh.lm.model import ModelWeights
from spikemesh.lm.presets import load_preset
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.swarm.codec import DENSE, QuantizedDelta, encode_delta, sign_proof, sign_record
from spikemesh.swarm.crdt import WEIGHT_ONE, Update
from spikemesh.swarm.node import Identity, Ledger
from spikemesh.swarm.store import Store

HANG_S = 120


def create_random_run(folder: RunFolder) -> None:
    preset = load_preset("tiny")
    theta = np.random.default_rng(0).uniform(-1, 1, preset.model.layout.num_parameters).astype(np.float32)
    model = PretrainedModel(ModelWeights.from_flat(preset.model, theta), preset.train, preset.outer, "tiny")
    create_run_from_model(folder, model, name="smoke")


def add_update(folder: RunFolder, seed: int) -> None:
    """Store a random update in the folder of a stopped node, signed with that node's key."""
    genesis = folder.read_genesis()
    run_id = folder.read_run_id()
    identity = Identity.load_or_create(folder.path)
    invite = Identity.load(folder.invite_path)
    size = genesis.num_coordinates
    values = np.random.default_rng(seed).uniform(-0.01, 0.01, size).astype(np.float32)
    delta = encode_delta(QuantizedDelta.from_values(values, np.arange(size), size, DENSE, genesis.fixed_point_exponent))
    with Store.open(folder.path) as store:
        ledger = Ledger(store, genesis, run_id, np.zeros(size, np.float32))
        body = Update(
            run_id=run_id,
            signer=identity.id,
            proof=sign_proof(run_id, identity.id, invite.private_key),
            seq=1,
            round=1,
            clock=ledger.records.next_clock,
            weight=WEIGHT_ONE,
            num_tokens=1,
            delta_hash=blake3(delta).digest(),
            delta_bytes=len(delta),
        )
        assert ledger.insert([sign_record(body, identity.private_key)], {body.delta_hash: delta})


@contextmanager
def run_node(folder: RunFolder, ticket: str | None = None) -> Iterator[None]:
    """Run a node's process during a `with` block, and check that it then exits cleanly."""
    source = [folder.path] if ticket is None else [ticket, "--folder", folder.path]
    options = ["--no-train", "--bind", "127.0.0.1:0", "--exit-on-eof", "--quiet"]
    process = subprocess.Popen([sys.executable, "-m", "spikemesh", "join", *source, *options], stdin=subprocess.PIPE)
    try:
        wait_until(lambda: folder.ticket_path.exists() or process.poll() is not None, f"{folder.path.name} to start")
        assert process.poll() is None, f"{folder.path.name} did not start"
        yield
        process.communicate(timeout=HANG_S)
        assert process.returncode == 0, f"{folder.path.name} exited with code {process.returncode}"
    finally:
        process.kill()
        process.wait()


def wait_until(condition: Callable[[], bool], description: str) -> None:
    deadline_s = time.monotonic() + HANG_S
    while not condition():
        assert time.monotonic() < deadline_s, f"timed out waiting for {description}"
        time.sleep(0.1)


def count_updates(folder: RunFolder) -> int:
    statistics = folder.read_statistics()
    return 0 if statistics is None else statistics.num_updates


def synchronize(founder: RunFolder, member: RunFolder, num_updates: int) -> bytes:
    """Run both nodes until each has `num_updates`. Check that they have the same weights, and return their digest."""
    with run_node(founder), run_node(member, founder.ticket_path.read_text().strip()):
        wait_until(lambda: count_updates(founder) == count_updates(member) == num_updates, f"{num_updates} updates")
    ours = read_merged_weights(founder.path)
    theirs = read_merged_weights(member.path)
    assert ours.digest == theirs.digest, "the nodes have different digests"
    assert np.array_equal(ours.theta, theirs.theta), "the nodes have different weights"
    return ours.digest


def main(root: Path) -> None:
    assert find_spec("torch") is None, "run this script in an environment without torch"
    os.environ["SPIKEMESH_ADMIN_KEYS"] = str(root / "admin-keys")
    os.environ["SPIKEMESH_PUBLIC_RELAYS"] = "none"
    founder = RunFolder(root / "founder")
    member = RunFolder(root / "member")
    create_random_run(founder)
    initial_digest = read_merged_weights(founder.path).digest

    add_update(founder, seed=1)
    first_digest = synchronize(founder, member, num_updates=1)
    add_update(member, seed=2)
    second_digest = synchronize(founder, member, num_updates=2)
    assert len({initial_digest, first_digest, second_digest}) == 3, "an update did not change the weights"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        main(Path(name))
