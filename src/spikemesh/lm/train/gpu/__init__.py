"""How a node behaves on a graphics card that it shares with its owner.

Start with `sharing.py`. A *GPU* is a device with memory of its own: torch's "cuda", which includes AMD's cards, or
Intel's "xpu". Apple's "mps" uses main memory, and needs none of this.
"""
