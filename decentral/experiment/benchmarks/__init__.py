"""Benchmarks of steps and compressors."""
