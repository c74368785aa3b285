"""The demo's main flow: create a public run of the default preset, train it, and print the results.

The demo's folder holds a folder and a log for each node, and the run's site.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from spikemesh.errors import SpikemeshError
from spikemesh.lm.create import create_run
from spikemesh.lm.presets import DEFAULT_PRESET, load_preset
from spikemesh.models.generation import load_generator
from spikemesh.models.loading import SavedModel
from spikemesh.run.config.site_config import About, SiteConfig
from spikemesh.run.create import OPEN_DOOR
from spikemesh.run.folder import RunFolder
from spikemesh.ui.dashboard import serve_dashboard
from spikemesh.ui.demo.swarm import ORGANIZER, Outcome, train_swarm
from spikemesh.ui.display.formatting import format_compact, format_percent, sanitize_text
from spikemesh.ui.display.progress import show_progress
from spikemesh.ui.site.folder import PAGE, Draft, create_site
from spikemesh.ui.site.packages import NO_PACKAGES
from spikemesh.utils.files.os_errors import check_can_make_folder
from spikemesh.utils.system.process import treat_termination_as_interrupt
from spikemesh.utils.units import format_duration, quote_path

ROUND_S = 2.0
"""No byte leaves this machine, so the rounds need not spare anybody's monthly traffic."""

ABOUT = About(organizer="You", purpose="Teach a small model to write Python.")

SAMPLE_PROMPT = b"def read(self, size):\n    if "
SAMPLE_BYTES = 160
SAMPLE_TEMPERATURE = 0.8


def choose_folder() -> Path:
    """Return the first of runs/demo, runs/demo-2 and so on that does not exist."""
    folder = Path("runs", "demo")
    number = 1
    while folder.exists():
        number += 1
        folder = folder.with_name(f"demo-{number}")
    return folder


def run_demo(folder: Path) -> None:
    """Run the demo in `folder`, and print its results.

    Raises:
        SpikemeshError: If `folder` is not empty, if a node exits, or if the run stalls.
    """
    check_can_make_folder(folder)
    if folder.exists() and any(folder.iterdir()):
        raise SpikemeshError(f"{folder} is not empty.", hint="Choose another --folder.")
    treat_termination_as_interrupt()  # The demo then stops its nodes before it exits.
    # The nodes inherit this. They share the cores, on which numpy's threads would spin while they wait for each other.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    start_s = time.monotonic()

    organizer = RunFolder(folder / ORGANIZER)
    with show_progress() as progress:
        progress.begin("creating a public run", 0)
        preset = load_preset(DEFAULT_PRESET, {"outer.round_s": ROUND_S})
        create_run(
            organizer,
            data=None,
            name="demo",
            preset=preset,
            seed=0,
            public=True,
            admission=OPEN_DOOR,
            progress=progress,
        )
        site = create_site(organizer, Draft(SiteConfig(about=ABOUT), release=None, packages=NO_PACKAGES))

    console = Console(highlight=False)
    with serve_dashboard(organizer.path) as dashboard_url:
        console.out(f"\n  Public page     {(site / PAGE).as_uri()}", style="bold cyan")
        console.out(f"  Live dashboard  {dashboard_url}\n", style="bold cyan")
        outcome = train_swarm(folder)

    sample = _generate_sample(organizer)
    console.print("", render_results(outcome, sample, time.monotonic() - start_s), "")
    console.out("Next steps:")
    console.out(f"  spikemesh dashboard {quote_path(organizer.path)}")
    console.out(f"  spikemesh generate {quote_path(organizer.path)}")
    console.out("  spikemesh init my-run --public --data hf:OWNER/NAME")


def _generate_sample(folder: RunFolder) -> str:
    generator = load_generator(SavedModel(folder.path))
    sample = generator.sample(SAMPLE_PROMPT, num_bytes=SAMPLE_BYTES, temperature=SAMPLE_TEMPERATURE, seed=0)
    return (SAMPLE_PROMPT + bytes(sample)).decode(errors="replace")


def render_results(outcome: Outcome, sample: str, duration_s: float) -> Table:
    """Render the final summary. The nodes agree, so the organizer's statistics stand for all of them."""
    run = outcome.organizer
    first_loss = run.validation_curve[0].bits_per_byte
    last_loss = run.validation_curve[-1].bits_per_byte
    used_share = format_percent(run.num_tokens / outcome.num_trained_tokens, 0)
    num_rounds = run.num_aggregator_rounds
    rows = {
        "Training": f"{run.num_parameters:,} parameters, {num_rounds} rounds, {format_duration(duration_s)}",
        "Loss": f"from {first_loss:.2f} to {last_loss:.2f} bits per byte on held-out text",
        "Work used": f"{used_share} of the {format_compact(outcome.num_trained_tokens)} tokens that the guests trained",
        "Credit": ", ".join(f"{guest.name} {format_compact(guest.num_own_tokens)}" for guest in outcome.guests),
        "Weights": f"identical on all {1 + len(outcome.guests)} nodes (digest {run.digest[:12]})",
        "Sample": sample.expandtabs(4).rstrip(),
    }
    table = Table.grid(padding=(0, 2))
    for label, text in rows.items():
        table.add_row(Text(label, "bold"), Text(sanitize_text(text), overflow="fold"))
    return table
