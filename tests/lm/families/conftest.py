from __future__ import annotations

import argparse
from pathlib import Path

import pytest

from spikemesh.lm.registry import FAMILIES_VARIABLE
from tests.ui.cli.conftest import default_signals, run  # noqa: F401

EXAMPLE = Path(__file__).parents[3] / "examples" / "spiking_transformer" / "spiking_transformer.py"
TEXT = Path(argparse.__file__)

SOURCE = """\
import spikemesh
from torch import nn

class Mine(spikemesh.Family):
    class Config(spikemesh.FamilyConfig):
        slope: float = 0.1
        dropout: float = 0.0

    def build(self):
        hidden = [nn.LeakyReLU(self.config.slope), nn.Dropout(self.config.dropout)]
        return nn.Sequential(nn.Embedding(257, 8), *hidden, nn.Linear(8, 257))
"""


def write_source(path: Path, source: str = SOURCE) -> Path:
    path.parent.mkdir(exist_ok=True)
    path.write_text(source)
    return path


@pytest.fixture(autouse=True)
def remembered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder with the paths of the user's model files, which does not exist yet."""
    monkeypatch.setenv(FAMILIES_VARIABLE, str(tmp_path / "remembered"))
    return tmp_path / "remembered"
