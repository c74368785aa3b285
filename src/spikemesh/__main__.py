"""Entry point of the `spikemesh` command and of `python -m spikemesh`."""

import sys

from spikemesh.errors import UnsupportedPlatform


def main() -> None:
    """Run the command line. On an unsupported operating system, exit with a short message instead of a traceback."""
    try:
        import spikemesh.utils.system  # noqa: F401
    except UnsupportedPlatform as error:
        sys.exit(f"spikemesh: {error}")
    from spikemesh.ui import cli

    cli.main()


if __name__ == "__main__":
    main()
