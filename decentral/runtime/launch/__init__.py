"""Launcher detection, starting ranks, job scripts, and the doctor."""
