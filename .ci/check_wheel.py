"""Test an installed wheel as a user would. `.ci/smoke`, `make test-windows` and the wheel workflow run this script.

The environment needs the extra `node` and must not have torch. With `--train`, it needs the extra `all` instead.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path

import numpy as np
from blake3 import blake3
from safetensors.numpy import load_file, save_file

from spikemesh.kernels import native
from spikemesh.lm.create import write_weights_blob
from spikemesh.lm.presets import load_preset
from spikemesh.models.spiking.inference.check import compute_runtime_losses
from spikemesh.models.spiking.model import ModelWeights
from spikemesh.run.create import write_run_folder
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_merged_weights
from spikemesh.swarm.codec import DENSE, QuantizedDelta, encode_delta, sign_proof, sign_record
from spikemesh.swarm.crdt import WEIGHT_ONE, Update
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.swarm.store import Store
from spikemesh.ui.dashboard.page import render_page

ROOT = Path(__file__).resolve().parent.parent
SPIKEMESH = Path(sysconfig.get_path("scripts"), "spikemesh")
TEXT = ROOT / "LICENSE"
HANG_S = 300
MODULE_SUFFIXES = (".so", ".pyd")


def run_command(*arguments: str | Path) -> str:
    """Run the installed `spikemesh` command, check that it succeeds, and return its output."""
    return subprocess.check_output([SPIKEMESH, *arguments], encoding="utf-8", timeout=HANG_S)


def measure_bits_per_byte(model: str | Path) -> float:
    return json.loads(run_command("eval", model, "--data", TEXT, "--json"))["bits_per_byte"]


def list_package_sources() -> set[str]:
    """Return the files of the source tree that belong in a wheel, as paths relative to `src`."""
    sources = set()
    for path in (ROOT / "src" / "spikemesh").rglob("*"):
        relative = path.relative_to(ROOT / "src")
        if path.is_file() and "cpp" not in relative.parts and path.suffix not in (".pyc", *MODULE_SUFFIXES):
            sources.add(relative.as_posix())
    return sources


def create_random_run(folder: RunFolder) -> None:
    """Write a run without torch. Its reference losses come from the C runtime."""
    preset = load_preset("tiny")
    theta = np.random.default_rng(0).uniform(-1, 1, preset.model.layout.num_parameters).astype(np.float32)
    tensors = ModelWeights.from_flat(preset.model, theta).tensors.items()
    description = {
        "architecture": preset.family.name,
        "model": preset.model.to_dict(),
        "train": preset.train.to_dict(),
        "outer": preset.outer.to_dict(),
        "tensors": preset.family.tensors,
        "reference_losses": tuple(compute_runtime_losses(preset.family).ravel().tolist()),
    }
    write_run_folder(
        folder, "smoke", description, lambda store: write_weights_blob(store, preset.family, tensors), {}, public=False
    )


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
def run_node(folder: RunFolder, ticket: str | None = None, *, train: bool = False) -> Iterator[None]:
    """Run a node's process during a `with` block, and check that it then exits cleanly."""
    source = [folder.path] if ticket is None else [ticket, "--folder", folder.path]
    options = ["--train" if train else "--no-train", "--bind", "127.0.0.1:0", "--set=nice=0", "--exit-on-eof"]
    process = subprocess.Popen([SPIKEMESH, "join", *source, *options], stdin=subprocess.PIPE)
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


def check_contents() -> None:
    """Check that the wheel has the package's files, one compiled module and the licenses, and nothing else."""
    distribution = metadata.distribution("spikemesh")
    installed = set()
    for file in distribution.files:
        added_by_pip = file.suffix == ".pyc" or file.parts[0] == ".."
        if not added_by_pip and not file.parts[0].endswith(".dist-info"):
            installed.add(file.as_posix())
    modules = {name for name in installed if name.endswith(MODULE_SUFFIXES)}
    assert len(modules) == 1, f"expected one compiled module, found {modules}"
    assert "generic" in native.instruction_sets, "the kernels were compiled only for this CPU"
    sources = list_package_sources()
    assert not sources - installed, f"the wheel lacks {sources - installed}"
    assert not installed - sources - modules, f"the wheel should not have {installed - sources - modules}"

    licenses = {Path(name).name for name in distribution.metadata.get_all("License-File")}
    assert licenses == {"LICENSE", "nanobind.LICENSE", "robin-map.LICENSE", "uPlot.LICENSE"}, licenses
    assert "uPlot" in render_page(), "the dashboard lacks its charts"


def check_shipped_model() -> None:
    text = run_command("generate", "--prompt", "Once upon a time", "--length", "60")
    assert text.startswith("Once upon a time") and len(text) > 60, text
    # A model that guesses, as it would with broken kernels, needs 8 bits per byte.
    loss = measure_bits_per_byte("storybook")
    assert loss < 5, f"the shipped model needs {loss} bits per byte"


def check_merge() -> None:
    save_file({"w": np.array([1, 0, 2], np.float32)}, "a.safetensors")
    save_file({"w": np.array([3, 5, 0], np.float32)}, "b.safetensors")
    run_command("merge", "a.safetensors", "b.safetensors", "-o", "merged.safetensors")
    run_command("verify", "merged.safetensors", "a.safetensors", "b.safetensors")
    run_command("inspect", "merged.safetensors")
    assert load_file("merged.safetensors")["w"].tolist() == [2, 5, 2]


def check_two_nodes() -> None:
    """Synchronize two `spikemesh join` processes over loopback.

    Initialization and training need torch. The run therefore starts from random weights, and random updates are
    written into the nodes' folders while they are stopped.
    """
    founder = RunFolder(Path("founder"))
    member = RunFolder(Path("member"))
    create_random_run(founder)
    initial_digest = read_merged_weights(founder.path).digest

    add_update(founder, seed=1)
    first_digest = synchronize(founder, member, num_updates=1)
    add_update(member, seed=2)
    second_digest = synchronize(founder, member, num_updates=2)
    assert len({initial_digest, first_digest, second_digest}) == 3, "an update did not change the weights"


def check_training() -> None:
    folder = RunFolder(Path("trained"))
    run_command(
        "init", folder.path, "--preset", "tiny", "--set", "model.vocab_size=320", "--tokens", "1536", "--data", TEXT
    )
    assert folder.read_genesis().model["merges"], "no tokenizer was learned"
    initial_loss = measure_bits_per_byte(folder.path)
    with run_node(folder, train=True):
        wait_until(lambda: count_updates(folder) == 3, "three rounds of training")
    final_loss = measure_bits_per_byte(folder.path)
    assert final_loss < initial_loss, f"the loss went from {initial_loss} to {final_loss} bits per byte"
    assert run_command("generate", folder.path, "--prompt", "The ").startswith("The ")


def check_trial() -> None:
    output = run_command("train", "trial", "--preset", "tiny", "--tokens", "1536", "--data", TEXT)
    assert "final validation loss" in output, output


def check_demo() -> None:
    subprocess.run([SPIKEMESH, "demo"], stdin=subprocess.DEVNULL, check=True, timeout=4 * HANG_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--train", action="store_true", help="also train a model, which needs torch")
    parser.add_argument("--demo", action="store_true", help="with --train, also run the demo, which takes minutes")
    checks = [check_contents, check_shipped_model, check_merge, check_two_nodes]
    arguments = parser.parse_args()
    if arguments.demo:
        checks.append(check_demo)
    if arguments.train:
        checks += [check_training, check_trial]
    else:
        assert find_spec("torch") is None, "pass --train, or use an environment without torch"
        assert find_spec("tokenizers") is None, "only the extra `train` should install tokenizers"

    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        os.environ["SPIKEMESH_PUBLIC_RELAYS"] = "none"
        os.environ["SPIKEMESH_POWER"] = "mains"
        os.environ["SPIKEMESH_ADMIN_KEYS"] = f"{folder}/admin-keys"
        for check in checks:
            check()
            print(f"{check.__name__}: passed", flush=True)


if __name__ == "__main__":
    main()
