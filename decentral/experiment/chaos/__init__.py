"""Faults of real processes on purpose, and what they cost the others."""
