"""The section `weight_matching:`: which averages permute the hidden units of their models first."""

from typing import Literal

from decentral.config.section import Section


class Matching(Section):
    """Weight matching (Ainsworth et al. 2022): hidden units are put into a common order before models are averaged."""

    name: Literal["none", "evaluation", "mixing"]
    """evaluation: for the averaged model, which is scored and exported; training is the same. mixing: also whenever
    dsgd or fedavg averages, which should be rare, by their option every."""
