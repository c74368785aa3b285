"""A script neither builds on a forged model nor takes one for its result."""

from __future__ import annotations

from pathlib import Path

import pytest

import spikemesh
from spikemesh.errors import SpikemeshError
from spikemesh.notices import Code
from spikemesh.swarm.ledger.pins import SumCheck, WrongSum
from spikemesh.utils.units import quote_path
from tests.diloco.attached.support import LOOPBACK, Loop

pytestmark = pytest.mark.long


def set_forged(swarm: spikemesh.Swarm, *, is_forged: bool) -> None:
    """Change the verdict of the ledger, whose own tests use real forgeries."""
    assert swarm._node is not None
    ledger = swarm._node._service.session.node.ledger
    ledger.sum_check = SumCheck(wrong=WrongSum(bytes(32), ledger.manifest.rank) if is_forged else None)


def is_paused(swarm: spikemesh.Swarm) -> bool:
    stats = swarm.run.statistics()
    reason = stats.worker.pause_reason if stats and stats.worker else None
    return reason is not None and reason.code is Code.PAUSED_FOR_HARM


@pytest.mark.parametrize("num_steps", [0, 6])
def test_forged_model_is_no_result(tmp_path: Path, num_steps: int) -> None:
    loop = Loop()
    swarm = loop.attach(tmp_path, exit_timeout_s=0.1)
    set_forged(swarm, is_forged=True)
    loop.train(num_steps)
    with pytest.raises(SpikemeshError, match="not the sum of its updates") as caught:
        swarm.close()
    assert quote_path(tmp_path) in caught.value.hint and not swarm.run.log()


def test_publishing_resumes_after_a_repair(tmp_path: Path) -> None:
    loop = Loop()
    with loop.attach(tmp_path) as swarm:
        set_forged(swarm, is_forged=True)
        loop.idle_until(lambda: is_paused(swarm))
        set_forged(swarm, is_forged=False)
        loop.train(3)
    assert swarm.run.log()


def test_user_may_train_regardless(tmp_path: Path) -> None:
    loop = Loop()
    with loop.attach(tmp_path, options={**LOOPBACK, "pause-on-harm": False}) as swarm:
        set_forged(swarm, is_forged=True)
        loop.train(3)
    assert swarm.run.log()
