"""Trains, scores and times the models of the `quality` benchmark."""
