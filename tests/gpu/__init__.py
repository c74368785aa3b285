"""Tests of what only a real GPU shows. `.ci/gpu` runs them."""
