"""The tree all-reduce: what a node does before and after each hop. Begin with `plan.py`.

plan           chooses the averages of a bucket by the bits
bucket         the stages in which a node averages a vector of matrices
routes         where the blocks of that vector go
bucket_average runs them in one step, and deals with accumulated gradients and masks
factor_average the same below 1 bit, where two averages carry low-rank factors
factors        the arithmetic of these factors
row_scales     keeps small rows of a factor from being drowned
riders         bytes that travel within the first of these averages
stars          has the stages as collectives, for the complete graph
header         how nodes agree on the step, on accumulation and on masks, along with the norms
masks          finds the parameters whose scattered zeros must be kept
bit_choice     predicts a step at any bits, and chooses them for `auto`
memory         what a node keeps between steps
matrix         the rows and columns of a gradient
block_codes    the codecs of a block

The arithmetic on a bucket's elements is in `primitives/`: `norms` makes all elements about equally large, `rotation`
makes each block about normally distributed, and `hops` adds the children's messages and rounds the sum.
"""
