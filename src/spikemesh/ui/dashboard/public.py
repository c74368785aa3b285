"""Render a public run's page: one static HTML file that recruits volunteers. `spikemesh.ui.site` writes it.

Anyone can read the page, so its state is built field by field, and never from a whole section of the dashboard:

    about: What the organizer says about the run.
    public: The run's model, dataset, costs and progress.
    ranking: Its workers, and those of the runs that it continues.
    commands: What the page needs, besides its own URL, for the commands that install and join.
    validation_curve: The losses that aggregators have signed, and the admin's changes.
    samples: How the merged model has continued each prompt during training.
    frozen_s: When the page was written, as Unix time.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import pairwise

import msgspec

from spikemesh.lm.dataset import list_guest_options, read_run_dataset
from spikemesh.lm.plan.size import estimate_size
from spikemesh.lm.plan.usage import estimate_newcomer_costs, estimate_typical_cpu_usage
from spikemesh.lm.presets import read_preset
from spikemesh.run.config.site_config import About, SiteConfig
from spikemesh.run.costs.usage import CONSENT_RATIO, DAY_S
from spikemesh.run.folder import RunFolder
from spikemesh.run.merged_weights import read_records
from spikemesh.run.monitor.metrics_log import Sample, read_metrics_log
from spikemesh.run.monitor.statistics import describe_curve
from spikemesh.run.monitor.steering import list_changes
from spikemesh.run.vouchers import SECRET_PATTERN
from spikemesh.ui.dashboard.page import render_page
from spikemesh.ui.dashboard.public_ranking import describe_ranking
from spikemesh.ui.dashboard.public_samples import describe_samples
from spikemesh.ui.dashboard.state import CurveSection, State
from spikemesh.ui.display.formatting import sanitize_line
from spikemesh.utils.system.install import URL_PATTERN, format_install_commands

URL_PLACEHOLDER = "https://site.invalid/"
"""The page replaces this with its own URL, which some hosts assign only after the upload."""

SYSTEMS = {
    "Windows-AMD64": ("Windows", "an Intel or AMD processor"),
    "Linux-x86_64": ("Linux", "an Intel or AMD processor"),
    "Linux-aarch64": ("Linux", "an ARM processor"),
    "Darwin-arm64": ("macOS", "Apple silicon"),
}
"""The operating system and the hardware of each entry of `SiteConfig.systems`."""

PACE_WINDOW_S = 7 * DAY_S
"""A week has the nights and the weekend, in which the aggregator or its guests may be away."""


class Pace(msgspec.Struct, frozen=True):
    """How fast the run has advanced by the wall clock, and for how long that was measured."""

    tokens_per_s: float
    duration_s: float


def render_public_page(folder: RunFolder, site: SiteConfig, ticket: str, *, is_running: bool) -> str:
    """Return the page's HTML. It follows the records, so the node need not run, and need never have run."""
    now_s = time.time()
    records = read_records(folder.path)
    roster = records.roster
    genesis = roster.genesis
    dataset = read_run_dataset(genesis, roster.settings)
    run_name = sanitize_line(genesis.name)
    preset = read_preset(genesis)
    costs = estimate_newcomer_costs(records)
    cpu_usage = estimate_typical_cpu_usage(roster)
    monthly_costs = {"monthly_bytes": costs.monthly_bytes, "monthly_data_bytes": costs.monthly_data_bytes}
    state: State = {
        "about": {**msgspec.structs.asdict(site.about), "contact_url": site.about.contact_url},
        "public": {
            "run_name": run_name,
            "family": genesis.architecture,
            "num_weights": preset.family.hooks.num_weights,
            "num_parameters": genesis.num_coordinates,
            "dataset": sanitize_line(dataset.name, 200),
            "hub_repo": dataset.hub_repo,
            "usage": costs._asdict() | monthly_costs | {"first_growth_bytes": costs.first_growth_bytes},
            "min_card_gb": estimate_size(preset).min_card_gb,
            "cpu_memory": {"min_bytes": cpu_usage.memory_bytes, "max_bytes": cpu_usage.max_memory_bytes},
            "consent_ratio": CONSENT_RATIO,
            "is_running": is_running,
            "needs_approval": not roster.guest_list.has_room(now_s),
            "open_until_s": roster.guest_list.door.until_s,
            "apply_at": roster.settings.apply_at,
            "num_tokens": records.num_tokens,
            "num_banned_tokens": records.num_banned_tokens,
            "budget_tokens": records.budget_tokens,
            "pace": measure_pace(read_metrics_log(folder.path), now_s),
        },
        "ranking": describe_ranking(folder, records, now_s),
        "commands": {
            "url_pattern": URL_PATTERN,
            "url_placeholder": URL_PLACEHOLDER,
            "systems": _describe_systems(site.systems),
            "ticket": ticket,
            "secret_pattern": SECRET_PATTERN,
            "join_options": list_guest_options(dataset, folder.read_config()),
        },
        "validation_curve": CurveSection.build(describe_curve(records.curve), list_changes(roster)),
        "samples": describe_samples(folder, site, records),
        "frozen_s": now_s,
    }
    title = f"Help train {run_name or 'a language model'}"
    return render_page(state, "public", title=title, description=_describe_for_preview(site.about))


def measure_pace(samples: Sequence[Sample], now_s: float) -> Pace | None:
    """Return the run's pace in about the last week, including this node's absences. None if it has not advanced."""
    # Before its first tokens, a node has waited for a guest, or has been downloading what others trained earlier.
    samples = [sample for sample in samples if sample.num_tokens and sample.time_s < now_s]
    num_older = sum(sample.time_s <= now_s - PACE_WINDOW_S for sample in samples)
    recent = samples[max(0, num_older - 1) :]
    # A rollback takes tokens away, but does not make the workers slower.
    num_tokens = sum(max(0, later.num_tokens - earlier.num_tokens) for earlier, later in pairwise(recent))
    if not num_tokens:
        return None
    duration_s = now_s - recent[0].time_s
    return Pace(num_tokens / duration_s, duration_s)


def _describe_systems(wheel_systems: Sequence[str]) -> list[State]:
    """Return the install command and the supported hardware of each operating system that has a wheel."""
    commands = format_install_commands(f"{URL_PLACEHOLDER}install")
    systems: dict[str, State] = {}
    for wheel_system, (name, hardware) in SYSTEMS.items():
        if wheel_system in wheel_systems:
            system = systems.setdefault(name, {"name": name, "command": commands[name], "hardware": []})
            system["hardware"].append(hardware)
    return list(systems.values())


def _describe_for_preview(about: About) -> str:
    """Return the text of a link preview. It has no figures, because chat programs keep a preview for a long time."""
    purpose = about.purpose or "Volunteers train a language model together, on their own computers."
    return f"{purpose} (Organized by {about.organizer})" if about.organizer else purpose
