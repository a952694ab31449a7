"""The merge: when streaming ends, all nodes compute the same mean of their models, and send few bits for each number.

Begin with `merging.py`. `blocks.py` cuts a model into blocks and summarizes them, and `low_digits.py` packs the sums.
`slow_lines.py` says which nodes only listen.
"""

from decentral.runtime.merge.blocks import BLOCK
from decentral.runtime.merge.merging import Merge, merge_models

__all__ = ["BLOCK", "Merge", "merge_models"]
