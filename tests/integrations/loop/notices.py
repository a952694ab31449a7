"""What methods say of their own settings, for tests that run many of them. The named file asserts each."""

import pytest

IGNORE_NOTICES_OF_METHODS = pytest.mark.filterwarnings(
    "ignore:no paper describes",  # tests/cli/test_check.py
    "ignore:.* the data is non-IID",  # tests/experiment/test_hub_runs.py
    "ignore:.* D2 needs all above",  # tests/runtime/planning/test_method_loading.py
    "ignore:an all-reduce links",  # arguments/test_auto_topology.py
    "ignore:.* updates the weights by its own rule",  # optimizers/test_optimizer_settings.py
    "ignore:.* needs every member, so under survive",  # tests/algorithms/laws/test_surviving_groups.py
    "ignore:batch_size does not affect the result of",  # tests/algorithms/laws/test_equal_models.py
    "ignore:.* in proportion to their degrees",  # tests/experiment/test_token_runs.py
    "ignore:nodes exchanged nothing in",  # arguments/test_oversights.py
    "ignore:node . averages its model only once in",  # test_long_passes.py; it depends on timing
)
