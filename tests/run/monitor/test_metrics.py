"""What a node writes for TensorBoard."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace
from tensorboard.backend.event_processing.event_file_loader import EventFileLoader

from spikemesh.run.monitor.metrics import TensorBoardWriter
from spikemesh.utils.units import nats_to_bits
from tests.ui.demo.statistics import make_statistics

pytestmark = pytest.mark.long


def test_a_loss_that_is_measured_after_the_last_update_is_written_once(tmp_path: Path) -> None:
    stats = make_statistics()
    assert stats.worker is not None
    writer = TensorBoardWriter(tmp_path)
    for loss in (2.0, 2.0, 1.0, 1.0):
        writer.write(replace(stats, worker=replace(stats.worker, held_out_loss=loss)))
    writer.close()

    (path,) = tmp_path.iterdir()
    values = [value for event in EventFileLoader(str(path)).Load() for value in event.summary.value]
    losses = [value.tensor.float_val[0] for value in values if value.tag == "loss/held_out_bits_per_byte"]
    assert losses == pytest.approx([nats_to_bits(2.0), nats_to_bits(1.0)])
