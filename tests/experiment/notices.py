"""Marks for warnings that are beside the point of a test, and that only some of its cases give.

Each is asserted by a test of its own.
"""

import pytest


def ignore(*beginnings: str) -> pytest.MarkDecorator:
    return pytest.mark.filterwarnings(*(f"ignore:{beginning}" for beginning in beginnings))


ALL_SAMPLES = "batch_size does not affect the result of"
BIASED = ".*the model will be biased toward the data of fast nodes"
COLUMNS = (
    r"\S+ .*(rows for training|the targets,|standardized|categories, an input for each|treated as pixels|not used)"
)
LACKING_CLASS = r"\S+ node \d+ has no row of class"
LAST_STEPS = r"the local steps of the last \d+ of \d+ rounds do not reach the server"
LATE_SCHEDULE = "the learning-rate schedule has .*in rounds, but the run"
LONG_CURRICULUM = r"order. \S+ uses all samples only after"
NOTHING_LEFT = r"all \d+ rounds are already trained"
SCALED_RATE = r".*the learning rate is lr \* "
SMALL_NODES = r"\d+ of \d+ nodes hold fewer samples than batch_size"
TARGETS = r"targets of \S+ are read as (\d+ classes|numbers to predict)$"

OF_SOME_METHODS = (
    ALL_SAMPLES,
    BIASED,
    "an all-reduce links all nodes",
    "the mixing matrix of ring has the eigenvalue",
)
"""What a test of all methods meets."""
