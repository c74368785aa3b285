"""A download server, and new users who run the installer on Linux and under Wine."""
