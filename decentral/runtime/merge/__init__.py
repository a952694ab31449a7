"""The one model with which streaming ends. Begin with `merging`; its parts are `blocks` and `low_digits`."""

from decentral.runtime.merge.blocks import BLOCK
from decentral.runtime.merge.merging import Merge, merge_models

__all__ = ["BLOCK", "Merge", "merge_models"]
