"""What users call the nodes that sign a run's manifests.

In a public run these nodes also combine the guests' updates, and its users know them only as aggregators. Any text
that the users of both kinds of run can see takes the word from here.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True)
class SealerTitle:
    """A noun in the forms that messages need.

    Attributes:
        noun: It is also the name of the role, and of the subcommand of `spikemesh admin` that grants it.
        verb: What such a node does with updates.
    """

    noun: Literal["sealer", "aggregator"]
    with_article: str
    plural: str
    verb: str

    @property
    def command(self) -> str:
        return f"spikemesh admin {self.noun}"

    def format_removal(self, key: str = "KEY") -> str:
        """Return the command that takes the role away from the node with this key."""
        return f"{self.command} FOLDER {key} --remove"


SEALER = SealerTitle(noun="sealer", with_article="a sealer", plural="sealers", verb="seals")
AGGREGATOR = SealerTitle(noun="aggregator", with_article="an aggregator", plural="aggregators", verb="combines")


def get_sealer_title(*, is_public: bool) -> SealerTitle:
    return AGGREGATOR if is_public else SEALER
