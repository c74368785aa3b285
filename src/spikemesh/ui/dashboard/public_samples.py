"""Keep a few answers that show how the merged model has learned to continue the prompts of a public run's page."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import msgspec

from spikemesh.lm.dataset import list_guest_options, read_run_dataset
from spikemesh.run.config.site_config import SiteConfig
from spikemesh.run.folder import RunFolder
from spikemesh.run.monitor.members import read_json
from spikemesh.swarm.crdt import RecordSet, Roster
from spikemesh.ui.dashboard.state import State
from spikemesh.ui.display.formatting import sanitize_text
from spikemesh.utils.files import write_file_atomic

FILE_NAME = "site-samples.json"
MAX_ANSWERS = 6
"""The number of answers that are kept for each prompt."""
MAX_BUDGET_STEP = 0.01
"""An answer is due when the tokens have doubled since the last one, or have grown by this fraction of the budget."""


class Answer(msgspec.Struct, frozen=True):
    """What the model has written after the run had trained on this many tokens. The text is untrusted."""

    num_tokens: int
    text: str


def list_prompts(folder: RunFolder, site: SiteConfig, roster: Roster) -> tuple[str, ...]:
    """Return the prompts that the page shows. A model can repeat its data, so a private dataset has none by default."""
    has_sample = site.has_sample
    if has_sample is None:
        has_sample = has_public_data(folder, roster)
    return site.prompts if has_sample else ()


def has_public_data(folder: RunFolder, roster: Roster) -> bool:
    """Return whether a stranger needs neither text of their own nor a permission to read the run's datasets."""
    datasets = (read_run_dataset(roster.genesis), read_run_dataset(roster.genesis, roster.settings))
    return not any(list_guest_options(dataset, folder.read_config()) for dataset in datasets)


def describe_samples(folder: RunFolder, site: SiteConfig, records: RecordSet) -> list[State]:
    by_prompt = select_answers(read_answers(folder), list_prompts(folder, site, records.roster), records.num_tokens)
    return [
        {"prompt": prompt, "answers": [Answer(answer.num_tokens, sanitize_text(answer.text)) for answer in answers]}
        for prompt, answers in by_prompt.items()
        if answers
    ]


def read_answers(folder: RunFolder) -> dict[str, list[Answer]]:
    """Return the answers to each prompt, oldest first."""
    return read_json(folder.path / FILE_NAME, dict[str, list[Answer]]) or {}


def write_answers(folder: RunFolder, by_prompt: Mapping[str, Sequence[Answer]]) -> None:
    write_file_atomic(folder.path / FILE_NAME, msgspec.json.encode(by_prompt))


def select_answers(
    by_prompt: Mapping[str, Sequence[Answer]], prompts: Sequence[str], num_tokens: int
) -> dict[str, list[Answer]]:
    """Keep only these prompts, and drop the answers of models whose tokens a rollback or a ban has taken away."""
    return {
        prompt: [answer for answer in by_prompt.get(prompt, ()) if answer.num_tokens <= num_tokens]
        for prompt in prompts
    }


def is_answer_due(answers: Sequence[Answer], num_tokens: int, budget_tokens: int) -> bool:
    """The end of the budget also gets an answer, however close it is to the last one."""
    if not answers:
        return True
    last_tokens = answers[-1].num_tokens
    step = min(last_tokens, MAX_BUDGET_STEP * budget_tokens)
    has_finished = last_tokens < budget_tokens <= num_tokens
    return num_tokens > last_tokens + step or has_finished


def add_answer(answers: Sequence[Answer], new: Answer) -> list[Answer]:
    """Append an answer. If there are too many, drop the one that leaves the smallest gap, but not the first or last."""
    kept = [*(answer for answer in answers if answer.num_tokens < new.num_tokens), new]
    if len(kept) > MAX_ANSWERS:
        # The square root keeps more of the early answers, between which the model changes most.
        places = [math.sqrt(answer.num_tokens) for answer in kept]
        del kept[min(range(1, len(kept) - 1), key=lambda index: places[index + 1] - places[index - 1])]
    return kept
