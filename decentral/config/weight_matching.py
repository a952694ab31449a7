"""The section `weight_matching:`: which averages permute the hidden units of their models first."""

from typing import Literal

from decentral.config.section import Section


class Matching(Section):
    """Aligns hidden units before models are averaged (Ainsworth et al. 2022)."""

    name: Literal["none", "evaluation", "mixing"]
    """evaluation: only for the averaged model that is evaluated and exported; training is unchanged. mixing: also
    whenever `dsgd` or `fedavg` averages, which their option `every` should make rare."""
