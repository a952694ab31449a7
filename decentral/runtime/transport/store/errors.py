"""The class of a store's errors."""

from torch.distributed import DistError

StoreError = DistError
"""Raised by every store, torch's and ours, if it is gone or if a wait times out.

Code that goes on without the store catches this class. Its base `RuntimeError` would hide mistakes of our own too.
"""
