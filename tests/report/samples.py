"""Sample reports for tests: a realistic one, and one with an injection attempt in every string."""

from __future__ import annotations

import math

import msgspec

from spikemesh.report.schema import Event, HistoryNode, HistoryPoint, LossReport, NodeReport, Report, WireReport
from spikemesh.run.hardware import Hardware

DIGEST = "3f9a5b0c77e1d24886b1c90afe23d5571b2f0c8de94a6f1733c2905b8ad41e60"
HOSTILE = (
    "</pre></svg><script>document.title='owned'</script><img src=x onerror=alert(1)>"
    "\"'&lt;$\\frac{$\x00\x1b[2J\u202e\x9b"
)


def make_node_report(number: int, **changes: object) -> NodeReport:
    sample = NodeReport(
        name=f"volunteer-{number}",
        id=f"{number:064x}",
        digest=DIGEST,
        num_contributions=20 + number,
        num_tokens=1_966_080,
        tokens_per_s=10_432.0,
        sent_bytes=3_210_000 + number * 10_000,
        received_bytes=4_560_000 + number * 10_000,
        num_deltas_fetched=72,
        peak_rss_bytes=(700 + number) * 10**6,
        num_starts=2 if number == 2 else 1,
        killed=number == 2,
        late=number == 5,
        started_from_snapshot=number == 5,
    )
    return msgspec.structs.replace(sample, **changes)


def make_history_point(t_s: float, names: list[str]) -> HistoryPoint:
    progress = min(1.0, t_s / 200)
    return HistoryPoint(
        t_s=t_s,
        nodes=[
            HistoryNode(
                name=name,
                state="training",
                round=int(24 * progress),
                loss_nats=None if t_s == 0 else 1.75 + 3 * math.exp(-9 * progress) + 0.02 * number,
                num_contributions=int(96 * progress),
                num_deltas_fetched=int(72 * progress),
                sent_bytes=int(3.2e6 * progress),
                received_bytes=int(4.5e6 * progress),
                tokens_per_s=10_432.0,
                spike_rate=0.09,
            )
            for number, name in enumerate(names)
        ],
    )


def make_report(**changes: object) -> Report:
    names = [f"volunteer-{number}" for number in range(1, 6)]
    sample = Report(
        spikemesh="0.1.0",
        command="spikemesh demo --seed 0",
        date="2026-01-02T03:04:05Z",
        hardware=Hardware(cpu="A CPU", cores=2, memory_bytes=8_000_000_000, python="3.11.9", torch="2.13.0"),
        seed=7,
        run_id="9b" * 32,
        num_weights=1_638_400,
        num_parameters=114_688,
        num_rounds=24,
        inner_steps=20,
        nodes=[make_node_report(number) for number in range(1, 6)],
        loss=LossReport(
            merged_nats=1.751,
            single_worker_nats=1.882,
            centralized_nats=1.702,
            gap_closed=0.131 / 0.18,
            unigram_nats=3.158,
            bigram_nats=2.442,
        ),
        wire=WireReport(
            bytes_per_parameter=0.1834,
            transport_bytes_per_parameter=0.2241,
            num_contributions=102,
            total_bytes=22_950_000,
        ),
        density=0.0703,
        density_per_tensor={"block0.mix.weight": 0.0712, "block0.up.weight": 0.0694},
        spike_rate={"block0.mix": 0.1453, "block0.hidden": 0.0512},
        train_seconds=212.0,
        swarm_seconds=228.0,
        baseline_seconds=251.0,
        wall_seconds=494.0,
        peak_rss_bytes=705_000_000,
        sample="def __init__(self):\n    return a < b\n",
        events=[Event(t_s=92.4, text="volunteer-2 killed (SIGKILL)"), Event(t_s=140.0, text="volunteer-5 joins late")],
        history=[make_history_point(float(t_s), names if t_s >= 140 else names[:4]) for t_s in range(0, 210, 10)],
    )
    return msgspec.structs.replace(sample, **changes)


def make_hostile_report() -> Report:
    """Return a report in which every string contains HTML, math markup and terminal escapes."""
    return make_report(
        spikemesh=HOSTILE,
        command=HOSTILE,
        date=HOSTILE,
        hardware=Hardware(cpu=HOSTILE, cores=2, memory_bytes=1, python=HOSTILE, torch=HOSTILE),
        run_id=HOSTILE,
        nodes=[make_node_report(number, name=f"{HOSTILE}{number}", id=HOSTILE, digest=HOSTILE) for number in range(5)],
        density_per_tensor={HOSTILE: 0.07},
        spike_rate={HOSTILE: 0.1, f'url(#a) id="b" #0a0b01 {"x" * 300}': math.nan},
        sample=HOSTILE,
        events=[Event(t_s=9.0, text=HOSTILE)] * 40,
        history=[make_history_point(float(t_s), [f"{HOSTILE}0", "another"]) for t_s in range(5)],
    )
