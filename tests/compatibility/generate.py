"""Write the files of a release, which all later versions must read.

`python -m tests.compatibility.generate` writes them to a new folder beside this file, named after the minor version.
Run it once for each minor version. Keys and times differ each time. Until that version is released, you may delete its
folder and write it again. **Never change the folder of a released version:** if its tests fail, fix the code.

    run/, run.zip           A private run with each kind of decision, averaged branches, a validation curve and restore
                            points, and its bucket.
    public/, public.zip     The sealer of a public run with a dataset on the Hub and a pool, and its bucket.
    guest/                  A guest of that run, with an update that no sealer has downloaded yet.
    attached/               A run of a user's own model, with buffers.
    large/                  A store with two chunks, two pages and a branch that is too long to be averaged.
    models/                 The model of the private run, with its tokenizer, in each kind of file.
    inputs/, merged/        Checkpoints and their merges.
    messages/               One message of each type.
    interface.txt           The documented names, arguments and exit codes.
    expected.json           What the version that wrote these files has read from them.
    admin-keys/, text.txt   The runs' admin keys and their dataset. These keys and the tickets guard nothing.

The buckets are archives because their paths are too long for git on Windows.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from msgspec.structs import replace
from safetensors.torch import save_file

import spikemesh
from spikemesh.kernels.merge.methods import METHODS
from spikemesh.lm.model.file_format import read_model_file, write_model_file
from spikemesh.run.backups import write_with_backup
from spikemesh.run.config.node_config import get_changed_options
from spikemesh.run.folder import DATASET, POSITION, RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE, require_admin_key
from spikemesh.swarm.codec import TOP_K, QuantizedDelta, encode_delta, encode_message
from spikemesh.swarm.crdt import Record
from spikemesh.swarm.identity import Identity
from spikemesh.swarm.ledger.ledger import Ledger
from spikemesh.utils.coordinates import CHUNK_COORDINATES, TensorSpec
from tests.compatibility import common
from tests.compatibility.interface import list_interface
from tests.hang import HANG_S, wait_until
from tests.run.moderated import BOB, DESKTOP, LAPTOP, LOOPBACK, add_update, make_noise, open_stopped_ledger, set_options
from tests.support.dataset_server import REPO
from tests.support.sealing import seal_tail
from tests.support.sim.fixtures import GENESIS, INVITE, make_identity, make_update, peer_id
from tests.swarm.codec.examples import MESSAGES

MINOR_VERSION = ".".join(spikemesh.__version__.split(".")[:2])

TEXT = "".join(f"{number} times {number} is {number * number}, n'est-ce pas, Zoë?\n" for number in range(500))
LINES = [*TEXT.splitlines()[::40], "times times  is\tis is", "語" * 40, "1234567890" * 4]
"""The texts that each model file scores. The last two are longer than a word may be."""

OVERRIDES = {
    "model.vocab_size": 288,
    "model.d_model": 16,
    "model.embedding_divisor": 2,
    "model.d_ff": 16,
    "model.fast_weight_heads": 1,
    "model.shuffle_seed": 7,
    "train.inner_steps": 16,
}
"""A very small model with every optional part."""
ROUND_TOKENS = 16 * 4 * 32

SAVED_OPTIONS = {**LOOPBACK, "name": "founder", "keep-gb": 0.5, "max-mbit": 500.0, "pause-on-battery": False}

NOT_PROMISED = ("lock", "commands", "data-cache", "status.json", "*.jsonl", "members.json", "model_sample.json")
"""The files of a node's folder that are temporary, or only report on it."""


def add_branches(ledger: Ledger, invite: Identity, lengths: dict[int, int]) -> list[Record]:
    """Add the updates of workers that have had no contact. `lengths` has their numbers, by the index of the key."""
    fork = ledger.records
    records = []
    for signer, length in lengths.items():
        vector = fork.make_version_vector(peer_id(signer))
        for seq in range(1, length + 1):
            rng = np.random.default_rng([signer, seq])
            indices = np.linspace(0, ledger.num_coordinates - 1, 8).astype(np.int64)
            values = rng.uniform(-0.01, 0.01, len(indices)).astype(np.float32)
            exponent = ledger.genesis.fixed_point_exponent
            delta = encode_delta(QuantizedDelta.from_values(values, indices, ledger.num_coordinates, TOP_K, exponent))
            record, _ = make_update(
                signer,
                seq,
                delta=delta,
                invite=invite,
                run_id=ledger.run_id,
                rollback_id=fork.manifest.body.rollback_id,
                clock=fork.next_clock + seq,
                version_vector=vector,
                time_s=1_800_000_000 + 60 * seq,
            )
            assert ledger.insert([record], {record.body.delta_hash: delta})
            records.append(record)
    return records


def remove_local_paths(path: Path) -> None:
    folder = RunFolder(path)
    folder.write_config(replace(folder.read_config(), data="", bucket=()))


def archive_bucket(name: str) -> None:
    shutil.make_archive(name, "zip", "bucket")
    shutil.rmtree("bucket")


def write_private_run() -> dict[str, Any]:
    run = spikemesh.create("run", preset="tiny", data="text.txt", overrides=OVERRIDES, tokens=ROUND_TOKENS)
    folder = RunFolder(run.path)
    set_options(run.path, SAVED_OPTIONS)
    run.invite("alice")
    run.invite("bob")
    invite = require_admin_key(folder.read_genesis()).derive_invite("alice")
    retracted = add_update(folder, LAPTOP, make_noise(folder, 1e-3, 1), "alice")
    add_update(folder, BOB, make_noise(folder, 1e-3, 2), "bob")
    rolled_back = add_update(folder, DESKTOP, make_noise(folder, 1e-3, 3), "alice")
    run.retract([retracted.id.hex()])
    run.rollback(rolled_back.id.hex())
    run.ban(peer_id(BOB).hex())
    run.add_sealer(peer_id(DESKTOP).hex())
    run.remove_sealer(peer_id(DESKTOP).hex())
    with open_stopped_ledger(folder) as ledger:
        add_branches(ledger, invite, {10: 4, 11: 2})

    def is_scored() -> bool:
        return run.budget().num_tokens in [point.num_tokens for point in run.validation_curve()]

    Path("bucket").mkdir()
    with spikemesh.join(run, buckets=["bucket"]) as node:
        ticket = node.ticket
        for num_rounds in (3, 6):
            node.set_budget(num_rounds * ROUND_TOKENS)
            node.wait(HANG_S)
            wait_until(is_scored, node.statistics)
    run.add_sealer(peer_id(LAPTOP).hex())
    run.sync()

    # A node that uploaded these would also seal them. In the tail, each reader has to compute their shares itself.
    bucket = Path("bucket", run.id)
    with open_stopped_ledger(folder) as ledger:
        for record in add_branches(ledger, invite, {12: 3, 13: 2}):
            digest = record.body.delta_hash
            (bucket / "updates").mkdir(exist_ok=True)
            (bucket / "updates" / record.id.hex()).write_bytes(record.wire)
            (bucket / "blobs" / digest.hex()).write_bytes(ledger.store.blobs.get(digest))
    archive_bucket("run")

    remove_local_paths(run.path)
    fingerprint = json.loads((run.path / DATASET).read_bytes())
    write_with_backup(run.path / DATASET, msgspec.json.encode(fingerprint | {"data": "text.txt"}))
    return {
        "ticket": ticket,
        "options": get_changed_options(folder.read_config()),
        "restore_points": {point.path.name: common.describe_weights(point.path) for point in run.restore_points()},
    }


def write_public_run() -> dict[str, Any]:
    Path("bucket").mkdir()
    with common.serve_hub():
        run = spikemesh.create("public", preset="tiny", data=f"hf:{REPO}", overrides=OVERRIDES, public=True)
        options = {"allow-private-addresses": True}
        with spikemesh.join(run, train=False, buckets=["bucket"], options=options, **LOOPBACK) as node:
            ticket = node.ticket
            spikemesh.join(ticket, "guest", train=False, name="guest", options=options, **LOOPBACK).leave()
        # The sealer is off, so the guest's updates wait in the bucket. Screening may refuse the first ones.
        while not run.log():
            common.train_guest(buckets=["bucket"])
            run.sync()
        common.train_guest()
    archive_bucket("public")
    remove_local_paths(run.path)
    remove_local_paths(Path("guest"))
    return {
        "public_ticket": ticket,
        "outbox": [record.id.hex() for record in common.read_outbox(Path("guest")).unsent],
        "position": json.loads(Path("guest", POSITION).read_bytes()),
    }


def write_large_store() -> None:
    """Write a store without a node. It has no initial weights and no sealed deltas, which would take much space."""
    folder = RunFolder(Path("large"))
    size = CHUNK_COORDINATES + 100
    folder.write_genesis(replace(GENESIS, tensors=(TensorSpec("w", (size,), size, False),)))
    with open_stopped_ledger(folder) as ledger:
        sealed = add_branches(ledger, INVITE, {1: 260})
        seal_tail(ledger, make_identity(0))
        add_branches(ledger, INVITE, {2: 17, 3: 3})
    for record in sealed:
        for path in folder.path.glob(f"blobs/*/{record.body.delta_hash.hex()}"):
            path.unlink()


def write_models() -> dict[str, Any]:
    model = spikemesh.open("run").load_model()
    model.save_pretrained("models/float.safetensors")
    model.save_pretrained("models/int8.safetensors", quantize="int8")
    model.save_pretrained("models/int4.safetensors", quantize="int4")
    write_model_file(Path("models/dense.safetensors"), read_model_file(Path("models/float.safetensors")), dense=True)
    losses = {}
    for path in sorted(Path("models").iterdir()):
        loaded = spikemesh.SpikingLM.from_pretrained(path)
        losses[path.stem] = {line: common.score_in_torch(loaded, line) for line in LINES}
    return {"tokens": {line: model.config.tokenizer.encode(line).tolist() for line in LINES}, "losses_nats": losses}


def write_merges() -> dict[str, Any]:
    """Write sparse checkpoints and their merges. Return the arguments of each merge, by the name of its file."""
    Path("inputs").mkdir()
    Path("merged").mkdir()
    paths = [f"inputs/{index}.safetensors" for index in range(5)]
    for index, path in enumerate(paths):
        weight = torch.randn(8, 8) * (torch.rand(8, 8) < 0.7)
        save_file({"weight": weight, "bias": torch.randn(8).bfloat16(), "steps": torch.tensor(index)}, path)
    base, *inputs = paths
    merges: dict[str, Any] = {method: {"inputs": inputs, "method": method} for method in METHODS}
    merges["base"] = {"inputs": inputs, "base": base, "weights": [1, 2, 3, 0.5], "dtype": "f16"}
    merges["selection"] = {"inputs": inputs, "exclude": ["steps"], "take": ["bias=2"]}
    merges["nested"] = {"inputs": ["merged/mean.safetensors", base], "sources": inputs}
    merges["models"] = {"inputs": ["models/float.safetensors", "models/int4.safetensors"]}
    for name, arguments in merges.items():
        spikemesh.merge(out=f"merged/{name}.safetensors", **arguments)
    return {"merges": merges}


def write_release() -> None:
    """Write all files to the current folder."""
    torch.manual_seed(0)
    Path("text.txt").write_bytes(TEXT.encode())
    Path("interface.txt").write_bytes("".join(f"{line}\n" for line in list_interface()).encode())
    Path("messages").mkdir()
    for message in MESSAGES:
        Path("messages", f"{type(message).__name__}.msgpack").write_bytes(encode_message(message))
    expected = write_private_run() | write_public_run() | write_models() | write_merges()
    common.train_attached(Path("attached"))
    write_large_store()

    expected["runs"] = {name: common.describe_run(Path(name)) for name in ("run", "public", "guest", "attached")}
    expected["ledgers"] = {name: common.describe_ledger(Path(name)) for name in (*expected["runs"], "large")}
    expected["validation_bits_per_byte"] = {name: spikemesh.evaluate(name).bits_per_byte for name in ("run", "public")}
    Path("expected.json").write_bytes(msgspec.json.format(msgspec.json.encode(expected), indent=1) + b"\n")


def check_is_anonymous(release: Path, scratch: Path) -> None:
    """Exit if a file reveals something about this machine."""
    for path in release.rglob("*"):
        for text in (scratch.name, f"{Path.home()}{os.sep}", str(common.ROOT.parents[1]), socket.gethostname()):
            # Random bytes would contain a very short name by chance.
            if path.is_file() and len(text) > 3 and text.encode() in path.read_bytes():
                raise SystemExit(f"{path.relative_to(release)} contains {text}")


def main() -> None:
    target = common.ROOT / MINOR_VERSION
    if target.exists():
        raise SystemExit(f"{target} exists. Delete it first, but only if that version has not been released.")
    with tempfile.TemporaryDirectory() as scratch_name:
        scratch = Path(scratch_name)
        written = scratch / "written"
        written.mkdir()
        os.environ[ADMIN_KEYS_VARIABLE] = str(written / "admin-keys")
        os.environ["SPIKEMESH_PUBLIC_RELAYS"] = "none"
        with contextlib.chdir(written):
            write_release()
        release = shutil.copytree(written, scratch / "release", ignore=shutil.ignore_patterns(*NOT_PROMISED))
        check_is_anonymous(release, scratch)
        shutil.copytree(release, target)


if __name__ == "__main__":
    main()
