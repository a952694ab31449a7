"""Builds a method, and checks it against its optimizer, its graph and the transport."""
