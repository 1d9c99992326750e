"""Servers, workers and clients on one virtual clock, with faults drawn from a seed: see docs/simulator.md."""
