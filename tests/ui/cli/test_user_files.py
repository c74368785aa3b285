"""Every command accepts the text files that editors write."""

from __future__ import annotations

import codecs
import json
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from spikemesh.checkpoint.hf.vocabulary import read_vocabulary
from spikemesh.errors import DataError, InvalidData, StoreError
from spikemesh.lm.presets import format_preset, load_preset
from spikemesh.lm.worker_data import OpenDataset, load_own_dataset
from spikemesh.models.spiking.model import hf_folder
from spikemesh.notices import Code
from spikemesh.run.config.node_config import read_node_config
from spikemesh.run.config.parsing import check_ticket_prefix
from spikemesh.run.folder import RunFolder
from spikemesh.swarm.codec import PeerInfo, decode_ticket, encode_ticket
from tests.run.moderated import create_tiny_run
from tests.ui.cli.conftest import Run

editor_encodings = pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])


def write_as_on_windows(path: Path, text: str, encoding: str) -> Path:
    path.write_text(text, encoding=encoding, newline="\r\n")
    return path


@editor_encodings
def test_options_and_presets_may_have_a_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    write_as_on_windows(tmp_path / "config.toml", 'name = "Zoë"\nrelay = "none"\n', encoding)
    assert read_node_config(tmp_path).name == "Zoë"
    preset = write_as_on_windows(tmp_path / "preset.toml", format_preset("tiny", load_preset("tiny")), encoding)
    assert format_preset(preset, load_preset(preset)) == format_preset("tiny", load_preset("tiny"))


def test_options_and_presets_in_another_encoding_are_refused_with_the_line(tmp_path: Path) -> None:
    write_as_on_windows(tmp_path / "config.toml", 'relay = "none"\nname = "Jörg Weiß"\n', "cp1252")
    with pytest.raises(StoreError, match=r"config\.toml.*line 2 is not UTF-8"):
        read_node_config(tmp_path)
    assert read_node_config(tmp_path, is_needed=lambda name: name != "name").name != "Jörg Weiß"
    with pytest.raises(ValueError, match=r"preset\.toml: line 1 is not UTF-8"):
        load_preset(write_as_on_windows(tmp_path / "preset.toml", "# Jörg", "cp1252"))


@editor_encodings
def test_files_of_a_checkpoint_may_have_a_byte_order_mark(run: Run, tmp_path: Path, encoding: str) -> None:
    model = tmp_path / "model"
    model.mkdir()
    save_file({"w": np.ones(2, np.float32)}, model / "shard.safetensors")
    files = {
        "model.safetensors.index.json": {"weight_map": {"w": "shard.safetensors"}},
        "config.json": {"dtype": "float32"},
        "vocab.json": {"é": 0},
    }
    for name, content in files.items():
        write_as_on_windows(model / name, json.dumps(content, indent=2, ensure_ascii=False), encoding)
    assert run("merge", model, "--dtype", "f16", "-o", tmp_path / "out")[0] == 0
    assert load_file(tmp_path / "out" / "model.safetensors")["w"].tolist() == [1, 1]
    assert json.loads((tmp_path / "out" / "config.json").read_text()) == {"dtype": "float16"}
    vocabulary = read_vocabulary(model)
    assert vocabulary is not None and vocabulary.tokens == {0: "é"}


DAMAGES = {
    "cp1252": lambda text: text.encode("cp1252"),
    "cp1252 after a mark": lambda text: codecs.BOM_UTF8 + text.encode("cp1252"),
    "half a character": lambda text: text.replace("ö", "\ud83d").encode("utf-16", "surrogatepass"),
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_invalid_byte_in_the_options_or_an_export_is_named(tmp_path: Path, damage: str) -> None:
    (tmp_path / "config.toml").write_bytes(DAMAGES[damage]('relay = "none"\nname = "Jörg"\n'))
    with pytest.raises(StoreError, match=r"config\.toml.*line 2 is not UTF-"):
        read_node_config(tmp_path)
    (tmp_path / "tokenizer.json").write_bytes(DAMAGES[damage]('{\n"name": "Jörg"}'))
    with pytest.raises(InvalidData, match=r"tokenizer\.json.*line 2 is not UTF-"):
        hf_folder._read_json(tmp_path / "tokenizer.json")


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", ["config.json", "generation_config.json", "vocab.json", "chat_template.jinja"])
def test_invalid_byte_in_a_file_of_a_merge_is_named(run: Run, tmp_path: Path, name: str, damage: str) -> None:
    """The merge would otherwise compare nothing, or rewrite the file without the character."""
    for model in (tmp_path / "a", tmp_path / "b"):
        model.mkdir()
        save_file({"w": np.full(2, ord(model.name), np.float32)}, model / "model.safetensors")
        for other in ("config.json", "generation_config.json"):
            (model / other).write_text("{}")
    (tmp_path / "b" / name).write_bytes(DAMAGES[damage]('{\n"Jörg": 0}'))
    code, _, err = run("merge", tmp_path / "a", tmp_path / "b", "-o", tmp_path / "out")
    assert code != 0 and f"{name}: line 2 is not UTF-" in err and not (tmp_path / "out").exists()


def test_ticket_may_have_a_byte_order_mark() -> None:
    ticket = encode_ticket(bytes(32), [PeerInfo(id=bytes(32))])
    assert decode_ticket(str(check_ticket_prefix(f"\ufeff{ticket}\r\n"))) == decode_ticket(ticket)


def test_worker_must_accept_misencoded_text_and_is_warned_while_it_reads(tmp_path: Path) -> None:
    path = tmp_path / "a.txt"
    path.write_bytes(b"Good day.<|endoftext|>" * 200 + b"J\xf6rg")
    folder = RunFolder(create_tiny_run(tmp_path / "run", path, accept_data=True).path)
    config = folder.read_config()
    with pytest.raises(DataError, match=r"a\.txt: not UTF-8.*accept-data=true"):
        load_own_dataset(folder, config, is_explicit=True)
    assert load_own_dataset(folder, config, is_explicit=False).num_bytes, "`init` has asked already"
    dataset = load_own_dataset(folder, config.with_options({"accept-data": True}), is_explicit=True)
    opened = OpenDataset(dataset, folder.read_genesis(), folder)
    assert len([*opened.pieces.reader.iter_documents(0)]) == 200
    (notice,) = opened.get_status(0).notices
    assert (notice.code, notice.level) == (Code.DATA_SKIPPED, "warning") and "a.txt: not UTF-8" in notice.text
