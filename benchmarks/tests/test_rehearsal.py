"""The rehearsal cannot type a command that its guides do not show."""

from __future__ import annotations

import pytest

from benchmarks.swarm.rehearsal_parts.guide import require_in_guide


@pytest.mark.parametrize(
    "line",
    [
        "spikemesh join",
        "spikemesh join TICKET --allow-private-addresses",
        "spikemesh admin ban runs/open 3fa85c01d2 --yes",
        "spikemesh join runs/a --bind 0.0.0.0:1",
    ],
)
def test_command_of_a_guide_may_have_other_values(line: str) -> None:
    require_in_guide(line)


@pytest.mark.parametrize(
    "line",
    [
        "make demo",
        "rm -r runs/open",
        "spikemesh admin sync runs/open",
        "spikemesh join TICKET --device cpu",
        "spikemesh init runs/open --public --set outer.round_s=8",
    ],
)
def test_other_command_or_other_options_are_refused(line: str) -> None:
    with pytest.raises(ValueError, match="left the guide"):
        require_in_guide(line)
