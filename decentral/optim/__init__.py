"""Optimizers and their companions, which need nothing but torch."""
