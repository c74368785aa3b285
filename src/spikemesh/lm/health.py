"""Diagnose the spiking model from the metrics of its training steps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from spikemesh.notices import Code, Notice

MIN_SPIKE_RATE = 0.01
"""Warn if a smaller fraction of the neurons fires, because silent neurons do not learn. New blocks start at 0.2."""


def check_spike_rate(metrics: Mapping[str, float]) -> Iterator[Notice]:
    """Yield a warning if almost no neuron has fired in the step that has reported `metrics`."""
    rate = metrics.get("spike_rate")
    if rate is not None and rate < MIN_SPIKE_RATE:
        yield Notice.warning(
            Code.NEURONS_SILENT,
            f"the neurons have almost stopped firing (rate {rate:.4f}), so they cannot learn",
            hint="Continue at a lower train.learning_rate in a new run with `spikemesh init NEW_FOLDER --from FOLDER`.",
            spike_rate=rate,
        )
