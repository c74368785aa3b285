"""Real nodes whose training is replaced by cheap updates."""
