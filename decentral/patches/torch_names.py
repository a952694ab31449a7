"""Classes and functions that torch has under private names only, although many packages rely on them.

No public class covers all batch norms, among them those that other packages derive from the private one. And torch 2.8
has no public functions for trees, which are nested containers of tensors. If torch moves a name, this import fails.

Needed by: tests/patches/test_torch_names.py
Upstream: https://github.com/pytorch/pytorch/issues/65761 and its pull request
https://github.com/pytorch/pytorch/pull/175082, for trees. For a public base class of norms, no report is known.
"""

from torch.nn.modules.batchnorm import _BatchNorm as BatchNormBase
from torch.nn.modules.batchnorm import _NormBase as NormBase  # of batch norms and instance norms
from torch.utils._pytree import keystr, tree_flatten_with_path, tree_leaves, tree_map, tree_unflatten

__all__ = [
    "BatchNormBase",
    "NormBase",
    "keystr",
    "tree_flatten_with_path",
    "tree_leaves",
    "tree_map",
    "tree_unflatten",
]
