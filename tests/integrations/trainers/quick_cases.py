"""The quick cases of the Trainer on nodes of one rank and of two, as two jobs that share the imports."""

import warnings

from decentral.errors import Notice
from tests.integrations.trainers import habit_cases, lone_training
from tests.integrations.trainers.node_cases import trainer_resumes_exactly_with_copies_or_shards
from tests.integrations.trainers.ranks import run_cases
from tests.integrations.trainers.transformers_cases import QUICK

if __name__ == "__main__":
    warnings.simplefilter("ignore", Notice)
    run_cases((*QUICK, *habit_cases.QUICK, *lone_training.CASES))
    run_cases([trainer_resumes_exactly_with_copies_or_shards], ranks_per_node=2)
