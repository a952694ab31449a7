"""Schedules of every method that survives failures, with what it conserves."""
