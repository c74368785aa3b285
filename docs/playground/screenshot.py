"""Take the README's picture of the playground: python -m docs.playground.screenshot."""

from __future__ import annotations

import argparse
from pathlib import Path

from docs.playground.build import ROOT
from spikemesh.models.spiking.pretrained import SHIPPED_FILE
from tests.support.playground import launch_chromium, open_idle_worker, serve_playground, wait_for_text


def main() -> None:
    parser = argparse.ArgumentParser(description=f"{__doc__} It shows a measured speed, so use an idle machine.")
    parser.add_argument("--model", type=Path, default=SHIPPED_FILE)
    parser.add_argument("--prompt", default="Once upon a time")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--scheme", choices=("dark", "light"), default="dark")
    parser.add_argument("--output", type=Path, default=ROOT / "docs" / "assets" / "playground.png")
    arguments = parser.parse_args()
    with serve_playground(arguments.model) as url, launch_chromium() as browser:
        page = browser.new_page(
            viewport={"width": 1240, "height": 700}, device_scale_factor=2, color_scheme=arguments.scheme
        )
        open_idle_worker(page, url)
        page.fill("#prompt", arguments.prompt)
        page.fill("#seed", str(arguments.seed))
        page.click("#generate")
        wait_for_text(page)
        # The raster then shows the prompt, and the text scrolls to it. A key or a click would leave a focus ring.
        page.locator("#position").evaluate("slider => { slider.value = slider.min; slider.oninput(); }")
        page.screenshot(path=arguments.output, full_page=True)


if __name__ == "__main__":
    main()
