"""The programs that `commands` compares spikemesh with."""
