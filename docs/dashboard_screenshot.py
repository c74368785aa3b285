"""Take the pictures of the dashboard near the end of a running demo: python -m docs.dashboard_screenshot."""

from __future__ import annotations

import argparse
import io
import time
import urllib.request
from pathlib import Path

from PIL import Image
from prometheus_client.parser import text_string_to_metric_families

from tests.support.playground import launch_chromium

ASSETS = Path(__file__).parent / "assets"
MIN_PROGRESS = 0.88
SCALE = 1.5
MARGIN_PX = 8
DIGESTS_ARE_EQUAL = """() => {
    const cells = [...document.querySelectorAll("#agreement .replica > code")].slice(0, -1);
    return new Set(cells.map((cell) => cell.textContent)).size === 1;
}"""
"""They differ while an update is on its way. The last cell is the column's label."""


def read_progress(url: str) -> float:
    """Return the share of the run's budget that has been trained."""
    with urllib.request.urlopen(f"{url}/metrics") as response:
        families = text_string_to_metric_families(response.read().decode())
    values = {sample.name: sample.value for family in families for sample in family.samples}
    return values["spikemesh_merged_tokens"] / values["spikemesh_run_budget_tokens"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", default="http://127.0.0.1:8470", help="default: %(default)s")
    url = parser.parse_args().url
    with launch_chromium() as browser:
        page = browser.new_page(
            viewport={"width": 1200, "height": 800}, device_scale_factor=SCALE, color_scheme="dark", bypass_csp=True
        )
        while read_progress(url) < MIN_PROGRESS:
            time.sleep(1)
        page.goto(url)
        page.get_by_text("Live", exact=True).wait_for()
        page.wait_for_function(DIGESTS_ARE_EQUAL)
        last_section = page.locator("section:has(#agreement)").bounding_box()
        picture = Image.open(io.BytesIO(page.screenshot(full_page=True)))

    # A palette makes the files much smaller.
    picture = picture.convert("RGB").quantize(method=Image.Quantize.FASTOCTREE)
    picture.save(ASSETS / "dashboard-full.png", optimize=True)
    bottom = round(SCALE * (last_section["y"] + last_section["height"] + MARGIN_PX))
    picture.crop((0, 0, picture.width, bottom)).save(ASSETS / "dashboard.png", optimize=True)


if __name__ == "__main__":
    main()
