"""Tests that run on Linux and start Windows processes under Wine. Only `make test-windows` collects them."""
