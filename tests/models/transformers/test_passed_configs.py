"""Tests that the trial of a config is repeated only if its result may have changed."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from spikemesh.errors import InvalidData
from spikemesh.lm.train.config import TensorRole
from spikemesh.models.transformers import family, passed_configs
from spikemesh.models.transformers.files import Architecture

ARCHITECTURE = Architecture(
    config="{}",
    shapes={"head": (3, 2)},
    roles={"head": TensorRole.HEAD},
    vocab_size=3,
    width=2,
    num_layers=1,
    context_length=0,
    buffer_bytes=0,
    has_checkpointing=False,
)


@pytest.fixture
def tried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The configs that have reached the sandbox."""
    configs = []

    def call(what: str, function: str, config: str) -> object:
        configs.append(config)
        if config == "hostile":
            raise InvalidData("it has crashed")
        return msgspec.to_builtins([ARCHITECTURE, ARCHITECTURE])

    monkeypatch.setattr(family, "TRIALS", SimpleNamespace(call=call))
    monkeypatch.setenv("SPIKEMESH_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(passed_configs, "version", lambda _: "1")
    return configs


def try_in_new_process(config: str) -> None:
    assert family._try_config.__wrapped__(config) == (ARCHITECTURE, ARCHITECTURE)


def test_a_pass_holds_for_one_config_and_one_version(tried: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    for config in ("a", "a", "b", "a"):
        try_in_new_process(config)
    assert tried == ["a", "b"]
    monkeypatch.setattr(passed_configs, "version", lambda _: "2")
    try_in_new_process("a")
    assert tried == ["a", "b", "a"]


def test_a_failure_is_not_remembered(tried: list[str]) -> None:
    for _ in range(2):
        with pytest.raises(InvalidData):
            try_in_new_process("hostile")
    assert len(tried) == 2


def test_a_damaged_or_unwritable_cache_only_repeats_the_trial(tried: list[str], tmp_path: Path) -> None:
    (tmp_path / "cache").touch()
    try_in_new_process("a")
    (tmp_path / "cache").unlink()
    try_in_new_process("a")
    (path,) = (tmp_path / "cache" / "configs").iterdir()
    path.write_bytes(path.read_bytes()[:-9])
    try_in_new_process("a")
    assert len(tried) == 3


def test_the_sources_of_a_trial_exist() -> None:
    assert all(list(passed_configs.PACKAGE.glob(pattern)) for pattern in passed_configs.SOURCES)
