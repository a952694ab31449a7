"""Tests of sweeps, and of the report of many comparisons."""
