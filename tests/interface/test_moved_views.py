"""Views of a vector are kept for each place, as long as they show that place."""

import torch
from torch import nn

from decentral.experiment.tasks.objective import build_layout
from decentral.interface.moved_views import MAX_PLACES, MovedViews
from decentral.runtime.parameter_views import ParameterViews


def test_views_are_made_once_for_each_of_a_few_places() -> None:
    moved, places = MovedViews(), [torch.zeros(3) for _ in range(MAX_PLACES + 1)]
    first = [moved.find(place, lambda x: [x[1:]]) for place in places[:-1]]
    assert all(moved.find(place, lambda x: [x[1:]]) is views for place, views in zip(places, first, strict=False))
    moved.find(places[-1], lambda x: [x[1:]])
    assert moved.find(places[0], lambda x: [x[1:]]) is not first[0]


def test_parameters_follow_a_vector_back_to_a_place_whose_state_dict_was_shared() -> None:
    module, x, places = nn.Linear(2, 1), torch.zeros(3), [torch.zeros(3), torch.zeros(3)]
    views = ParameterViews(list(module.parameters()), build_layout(module), separate=True)
    views.point_at(x)
    for round in range(6):
        x.set_(places[round % 2].fill_(round))  # type: ignore[call-overload]
        views.point_at(x)
        assert module.weight.tolist() == [[round, round]]
        if round == 2:
            module.state_dict()["weight"].share_memory_()
