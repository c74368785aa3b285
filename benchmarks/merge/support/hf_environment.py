"""The location and packages of the environment in which Hugging Face libraries load merged models."""

from __future__ import annotations

from benchmarks import ROOT

ENVIRONMENT_FOLDER = ROOT / "build" / "loaders"
PACKAGES = ("transformers==5.24.0", "diffusers==0.42.1", "peft==0.21.2", "accelerate==1.15.0")
