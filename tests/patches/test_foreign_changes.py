"""A patch that no longer fits says what is missing, and what depends on it."""

import pytest
import torch

from decentral.errors import MissingEnvironmentError
from decentral.patches.foreign_changes import require_attribute


@pytest.mark.parametrize(
    ("owner", "name"),
    [(torch.optim, "torch.optim"), (torch.Tensor, "torch.Tensor"), (torch.zeros(1), "torch.Tensor")],
    ids=["module", "class", "object"],
)
def test_a_missing_attribute_is_named_with_its_owner_and_purpose(owner: object, name: str) -> None:
    with pytest.raises(MissingEnvironmentError, match=f"found no `{name}._gone`, which decentral needs to train; "):
        require_attribute(owner, "_gone", "train")
