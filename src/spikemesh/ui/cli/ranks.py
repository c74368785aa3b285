"""What the processes of `torchrun` do in `spikemesh join` and `spikemesh train`, unless they are rank 0."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import TYPE_CHECKING

from spikemesh.ui.cli.shutdown import STOP_SIGNALS
from spikemesh.utils.system.process import HANGUP_SIGNAL

if TYPE_CHECKING:
    from spikemesh.diloco.ranks import Ranks


def follow_rank_0(ranks: Ranks, model_file: Path | None) -> None:
    """Help to compute the training steps, until rank 0 has ended."""
    from spikemesh.lm.train.data_parallel import follow

    # torchrun signals all ranks at once, but rank 0 needs the others to finish its current step.
    for signal_number in (*STOP_SIGNALS, HANGUP_SIGNAL):
        signal.signal(signal_number, signal.SIG_IGN)
    follow(ranks, model_file)
