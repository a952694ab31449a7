"""Random walks of tokens: their kernels, steps and populations."""
