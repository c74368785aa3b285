"""Every command accepts the text files that editors write."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from spikemesh.checkpoint.hf.vocabulary import read_vocabulary
from spikemesh.errors import StoreError
from spikemesh.lm.presets import format_preset, load_preset
from spikemesh.run.config.node_config import read_node_config
from spikemesh.run.config.parsing import check_ticket_prefix
from spikemesh.swarm.codec import PeerInfo, decode_ticket, encode_ticket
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


def test_ticket_may_have_a_byte_order_mark() -> None:
    ticket = encode_ticket(bytes(32), [PeerInfo(id=bytes(32))])
    assert decode_ticket(str(check_ticket_prefix(f"\ufeff{ticket}\r\n"))) == decode_ticket(ticket)
