"""Made-up statistics of a worker."""

from __future__ import annotations

from spikemesh.run.monitor.statistics import (
    NodeStatistics,
    SealerContact,
    SealingStatistics,
    UnmetDecision,
    WorkerStatistics,
)
from spikemesh.utils.units import BITS_PER_BYTE

EQUAL = "3f9a5b" + "0" * 58
OTHER = "d41e60" + "0" * 58


def make_statistics(digest: str = EQUAL, *, progress: float = 0.5, loss: float | None = 1.9) -> NodeStatistics:
    return NodeStatistics(
        time_s=0.0,
        id="0" * 64,
        run_id="1" * 64,
        loss_unit=BITS_PER_BYTE,
        can_generate=True,
        digest=digest,
        set_digest=digest,
        num_parameters=1000,
        num_records=50,
        num_updates=48,
        num_own_updates=12,
        num_tokens=int(progress * 2_000_000),
        budget_tokens=2_000_000,
        num_workers=4,
        num_peers=3,
        num_diverged=0,
        num_rejected=0,
        sent_bytes=3_456_789,
        received_bytes=987_654_321,
        stored_bytes=1,
        peak_rss_bytes=7 * 10**8,
        num_starts=1,
        worker=WorkerStatistics(
            state="done" if progress >= 1 else "training",
            round=int(24 * progress),
            step=240,
            num_tokens=10**6,
            tokens_per_s=10_432.0,
            bytes_per_s=27_800.0,
            loss=loss,
            metrics={"spike_rate": 0.093},
        ),
    )


def make_troubled_sealing(name: str) -> SealingStatistics:
    """Return statistics in which the only sealer, called `name`, has signed a wrong sum and then vanished."""
    sealer = "cd" * 32
    return SealingStatistics(
        contacts=(SealerContact(id=sealer, name=name, is_reachable=False, silent_s=600.0),),
        has_other_members=True,
        is_admin=True,
        silent_s=600.0,
        num_unanswered=9,
        budget_left_s=7200.0,
        findings=(UnmetDecision(finding="sealed_after_ban", key="ef" * 32, update="12" * 32),),
        wrong_sum_signer=sealer,
    )
