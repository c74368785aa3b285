from tests.ui.cli.conftest import run, text  # noqa: F401  a command in this process, and a small dataset
