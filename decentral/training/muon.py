"""Keeps the import path of release 0.1 alive."""

from decentral.optim.muon import Muon

__all__ = ["Muon"]
