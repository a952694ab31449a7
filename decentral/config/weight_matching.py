"""The section `weight_matching:`: which averages permute the hidden units of their models first."""

from typing import Literal

from decentral.config.section import Section


class Matching(Section):
    """Weight matching (Ainsworth et al. 2022): hidden units are aligned before models are averaged."""

    name: Literal["none", "evaluation", "mixing"]
    """evaluation: only for the averaged model that is evaluated and exported; training is unchanged. mixing: also
    whenever `dsgd` or `fedavg` averages, which their option `every` should make rare."""
