"""This version keeps the promises of docs/reference/compatibility.md for the files that each release has written.

`generate.py` describes those files. Tests that need a node, a compiler or transformers are long.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

import spikemesh
from spikemesh.diloco.outer import OuterConfig
from spikemesh.errors import DataError, UnsupportedFormat
from spikemesh.lm.data.stream import SpanStream
from spikemesh.lm.inference import Runtime
from spikemesh.lm.loading import read_model, read_model_config
from spikemesh.lm.model import ModelConfig
from spikemesh.lm.tokenizer import END_OF_TEXT
from spikemesh.lm.train import TrainConfig
from spikemesh.lm.worker_data import OpenDataset, get_run_dataset, load_own_dataset
from spikemesh.run.config.node_config import NodeConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.keys import ADMIN_KEYS_VARIABLE
from spikemesh.run.merged_weights import read_records, read_stored_delta
from spikemesh.swarm.codec import (
    decode_decision,
    decode_genesis,
    decode_manifest,
    decode_message,
    decode_record,
    decode_ticket,
    encode_message,
)
from spikemesh.swarm.codec.curve import is_point_signed
from tests.compatibility import common
from tests.compatibility.interface import list_interface
from tests.hang import HANG_S, wait_until
from tests.run.moderated import join_elsewhere
from tests.runtime import programs

VERSIONS = sorted(path.parent.name for path in common.ROOT.glob("*/expected.json"))

Expected = dict[str, Any]


@pytest.fixture(params=VERSIONS)
def expected(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Expected:
    """Change into a copy of one release's files, and return what that release has read from them."""
    copy = shutil.copytree(common.ROOT / request.param, tmp_path / "release")
    monkeypatch.chdir(copy)
    monkeypatch.setenv(ADMIN_KEYS_VARIABLE, str(copy / "admin-keys"))
    return json.loads(Path("expected.json").read_bytes())


def assert_keeps(new: Any, old: Any) -> None:
    """Check that two values are equal, except that a map in `new` may have more keys."""
    if isinstance(old, dict):
        for key in old:
            assert_keeps(new[key], old[key])
    elif isinstance(old, list):
        for new_item, old_item in zip(new, old, strict=True):
            assert_keeps(new_item, old_item)
    else:
        assert new == old


def assert_same_losses(new: list[float], old: dict[str, float]) -> None:
    """Rounding differs between processors, and can move a neuron across its threshold, but only in a few texts."""
    errors = np.abs(np.array(new) / [*old.values()] - 1)
    assert np.median(errors) < 1e-5 and errors.max() < 0.05


def list_damage(events: list[spikemesh.Notice]) -> list[spikemesh.Notice]:
    """A node replaces what it cannot read and goes on, so only these events show that it has lost something."""
    codes = (spikemesh.Code.FILE_DAMAGED, spikemesh.Code.BUCKET_OBJECT_DAMAGED)
    return [event for event in events if event.code in codes]


def test_this_version_has_written_its_files() -> None:
    assert ".".join(spikemesh.__version__.split(".")[:2]) in VERSIONS


@pytest.mark.long
def test_names_arguments_and_exit_codes_remain(expected: Expected) -> None:
    assert set(Path("interface.txt").read_text("utf-8").splitlines()) - set(list_interface()) == set()


def test_messages_are_read_and_written_with_the_same_fields(expected: Expected) -> None:
    for path in Path("messages").iterdir():
        old = path.read_bytes()
        new = encode_message(decode_message(old))
        assert_keeps(msgspec.msgpack.decode(new), msgspec.msgpack.decode(old))


def test_folders_have_the_same_weights_members_shares_budget_and_curve(expected: Expected) -> None:
    for name, description in expected["runs"].items():
        assert_keeps(common.describe_run(Path(name)), description)


def test_stores_have_the_digests_that_peers_compare(expected: Expected) -> None:
    for name, description in expected["ledgers"].items():
        assert_keeps(common.describe_ledger(Path(name)), description)


def test_saved_options_and_hyperparameters_remain(expected: Expected) -> None:
    folder = RunFolder(Path("run"))
    assert_keeps(msgspec.to_builtins(folder.read_config()), expected["options"])
    genesis = folder.read_genesis()
    assert_keeps(read_model_config(genesis).to_dict(), genesis.model)
    assert_keeps(TrainConfig.from_run(genesis.train).to_dict(), genesis.train)
    assert_keeps(OuterConfig.from_run(genesis.outer).to_dict(), genesis.outer)


def test_unknown_rule_or_configuration_key_is_refused(expected: Expected) -> None:
    genesis = RunFolder(Path("run")).read_genesis()
    with pytest.raises(UnsupportedFormat):
        decode_genesis(msgspec.msgpack.encode(replace(genesis, rules={"unknown": 1})))
    for config, values in ((ModelConfig, genesis.model), (TrainConfig, genesis.train), (OuterConfig, genesis.outer)):
        with pytest.raises(UnsupportedFormat):
            config.from_run(values | {"unknown": 1})


def test_tickets_name_the_run_its_node_and_the_invite(expected: Expected) -> None:
    invite = Path("run/invite.key").read_bytes()
    for name, text, secret in (("run", expected["ticket"], invite), ("public", expected["public_ticket"], None)):
        ticket = decode_ticket(text)
        assert ticket.run_id.hex() == expected["runs"][name]["id"]
        assert ticket.peers[0].id == Path(name, "identity.pub").read_bytes()
        assert ticket.invite == secret


@pytest.mark.parametrize("name", ["run", "public"])
def test_signatures_in_the_bucket_are_valid(expected: Expected, name: str) -> None:
    shutil.unpack_archive(f"{name}.zip", "bucket")
    (bucket,) = Path("bucket").iterdir()
    run_id = bytes.fromhex(bucket.name)
    genesis = decode_genesis((bucket / "genesis").read_bytes())
    for path in bucket.glob("updates/*"):
        decode_record(path.read_bytes(), run_id=run_id)
    for path in bucket.glob("decisions/*"):
        decode_decision(path.read_bytes(), genesis, run_id=run_id)
    for path in bucket.glob("manifests/*"):
        manifest = decode_manifest(path.read_bytes(), genesis, run_id=run_id)
        assert all(is_point_signed(point, run_id) for point in manifest.body.curve)


def test_restore_points_have_the_same_weights(expected: Expected) -> None:
    points = spikemesh.open("run").restore_points()
    assert {point.path.name: common.describe_weights(point.path) for point in points} == expected["restore_points"]


def test_validation_sets_give_the_same_loss(expected: Expected) -> None:
    for name, bits_per_byte in expected["validation_bits_per_byte"].items():
        # docs/design/datasets.md allows this much for the rounding of different processors.
        assert spikemesh.evaluate(name).bits_per_byte == pytest.approx(bits_per_byte, abs=0.005)


def test_worker_recognizes_its_own_dataset(expected: Expected) -> None:
    folder = RunFolder(Path("run"))
    config = NodeConfig(data="text.txt")
    load_own_dataset(folder, config, is_explicit=False)
    Path("text.txt").write_bytes(Path("text.txt").read_bytes().upper())
    with pytest.raises(DataError):
        load_own_dataset(folder, config, is_explicit=False)


def test_outbox_has_the_same_updates_and_their_deltas(expected: Expected) -> None:
    folder = RunFolder(Path("guest"))
    unsent = common.read_outbox(folder.path).unsent
    assert [record.id.hex() for record in unsent] == expected["outbox"]
    read_stored_delta(folder.path, unsent[-1].body.delta_hash, folder.read_genesis())


def test_model_files_define_the_same_model_in_torch(expected: Expected) -> None:
    for name, losses in expected["losses_nats"].items():
        model = spikemesh.SpikingLM.from_pretrained(f"models/{name}.safetensors")
        for line, tokens in expected["tokens"].items():
            assert model.config.tokenizer.encode(line).tolist() == tokens
            assert model.config.tokenizer.decode(tokens) == line.encode()
        assert_same_losses([common.score_in_torch(model, line) for line in losses], losses)


def test_model_files_define_the_same_model_without_torch(expected: Expected) -> None:
    for name, losses in expected["losses_nats"].items():
        session = Runtime(read_model(Path(f"models/{name}.safetensors"))).new_session()
        new_losses = []
        for line in losses:
            session.reset()
            session.step(END_OF_TEXT)
            new_losses.append(session.score(expected["tokens"][line]))
        assert_same_losses(new_losses, losses)


def test_merges_verify_and_repeat_to_the_byte(expected: Expected) -> None:
    for name, arguments in expected["merges"].items():
        old = Path(f"merged/{name}.safetensors")
        sources = [*arguments["inputs"], *arguments.get("sources", ())]
        assert spikemesh.verify(old, sources, base=arguments.get("base")).differences == ()
        spikemesh.merge(out=old.name, **arguments)
        assert Path(old.name).read_bytes() == old.read_bytes()


@pytest.mark.long
def test_model_files_define_the_same_model_in_c(expected: Expected) -> None:
    """Python replaces an index that it does not expect, so only a C program depends on the one in the file."""
    sources = (common.ROOT / "score.c", programs.RUNTIME / "spikemesh.c")
    program = Path("score").absolute()
    programs.run(["cc", "-ffp-contract=off", "-I", programs.RUNTIME, *sources, "-lm", "-o", program])
    text = "".join(f"{line}\n" for line in expected["tokens"]).encode()
    for name in ("float", "int8", "int4"):
        rows = [row.split() for row in programs.run([program, f"models/{name}.safetensors"], text).splitlines()]
        assert [[*map(int, row[1:])] for row in rows] == [*expected["tokens"].values()]
        assert_same_losses([float(row[0]) for row in rows], expected["losses_nats"][name])


@pytest.mark.long
def test_worker_resumes_with_its_key_and_optimizer_state(expected: Expected) -> None:
    key = Path("run/identity.pub").read_bytes()
    old = read_records(Path("run")).get_latest(key)
    events: list[spikemesh.Notice] = []
    with spikemesh.join("run", data="text.txt", on_event=events.append) as node:
        node.set_budget(node.budget().num_tokens + 1)
        node.wait(HANG_S)
    new = read_records(Path("run")).get_latest(key)
    assert not list_damage(events)
    assert new.seq == old.seq + 1
    assert new.step > old.step, "a fresh optimizer counts its steps from zero"


@pytest.mark.long
def test_admin_key_returns_the_run_to_a_restore_point(expected: Expected) -> None:
    name, weights = min(expected["restore_points"].items())
    assert common.describe_weights(Path("run")) != weights
    spikemesh.open("run").rollback(Path("run/restore-points", name), force=True)
    assert common.describe_weights(Path("run")) == weights


@pytest.mark.long
@pytest.mark.parametrize(("name", "ticket"), [("run", "ticket"), ("public", "public_ticket")])
def test_newcomer_computes_the_same_run_from_the_bucket(expected: Expected, name: str, ticket: str) -> None:
    """Unlike a node that opens its own folder, a newcomer verifies every signature and adds up the deltas."""
    shutil.unpack_archive(f"{name}.zip", "bucket")
    description = expected["runs"][name]
    events: list[spikemesh.Notice] = []
    folder = Path("newcomer")
    with join_elsewhere(expected[ticket], folder, buckets=["bucket"], train=False, on_event=events.append) as node:
        wait_until(lambda: bool(list_damage(events)) or len(node.log()) == len(description["log"]), node.statistics)
    assert not list_damage(events)
    found = common.describe_run(folder)
    for run in (found, description):  # Nodes need not list concurrent updates in the same order.
        run["log"].sort(key=lambda entry: entry["id"])
    assert_keeps(found, description)


@pytest.mark.long
def test_worker_continues_at_its_position_in_the_listed_dataset(expected: Expected) -> None:
    folder = RunFolder(Path("guest"))
    genesis = folder.read_genesis()
    with common.serve_hub():
        dataset = OpenDataset(get_run_dataset(genesis, folder.read_config()), genesis, folder)
        train = TrainConfig.from_run(genesis.train)
        tokenizer = read_model_config(genesis).tokenizer
        stream = SpanStream(dataset.pieces, tokenizer, seq_len=train.seq_len, seed=0, position=dataset.read_position())
        stream.wait_until_ready()
    assert_keeps(json.loads(msgspec.json.encode(stream.position)), expected["position"])


@pytest.mark.long
def test_guest_continues_after_its_last_update(expected: Expected) -> None:
    old = common.read_outbox(Path("guest")).newest.body
    events: list[spikemesh.Notice] = []
    with common.serve_hub():
        common.train_guest(on_event=events.append)
    new = common.read_outbox(Path("guest")).newest.body
    assert not list_damage(events)
    assert new.signer == old.signer and new.seq > old.seq and new.step > old.step


@pytest.mark.long
def test_attached_run_continues(expected: Expected) -> None:
    key = Path("attached/identity.pub").read_bytes()
    old = read_records(Path("attached")).get_latest(key)
    common.train_attached(Path("attached"))
    new = read_records(Path("attached")).get_latest(key)
    assert new.seq > old.seq and new.step > old.step
