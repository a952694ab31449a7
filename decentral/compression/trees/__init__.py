"""The arithmetic of the tree all-reduce: what a node computes before and after each hop. Begin with `bucket.py`.

bucket         the stages in which a node averages a bucket of gradients
bucket_average runs them in one step, and deals with accumulated gradients and masks
header         how nodes agree on the step, on accumulation and on masks, along with the norms
masks          finds the parameters whose scattered zeros must be kept
memory         what a node keeps between steps
codec          the interface, which works on the pieces of a bucket, and its reference in torch's operations
norms          divides each element by the norms of its row and column, so that all are about equally large
rotation       spreads each element over its block, which makes the block about normally distributed
block_codes    rounds such a block to a few bits without shrinking it
dispatch       chooses the fastest codec for a device

`fusion/tree_codec.py` has the same arithmetic in compiled loops for main memory, and `kernels/tree_codec.py` for GPUs.
"""
