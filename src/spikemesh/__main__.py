"""Entry point of the `spikemesh` command and of `python -m spikemesh`."""

from spikemesh.ui.cli import main

if __name__ == "__main__":
    main()
