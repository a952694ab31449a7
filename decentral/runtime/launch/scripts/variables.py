"""Which environment variables a job script passes to ranks on other hosts. Names are patterns of the shell's `case`.

mpirun and srun send variables unencrypted. So a script forwards only the settings that ranks are known to need, and
what the user's `--setup` exports.
"""

import shlex
from itertools import groupby

SETTINGS = (
    "PATH LD_* DYLD_* LIBRARY_PATH CPATH CC CXX PYTHON* VIRTUAL_ENV CONDA_PREFIX LANG LC_* TZ",
    "NCCL_* RCCL_* GLOO_* UCX_* UCC_* FI_* OFI_* MPICH_* I_MPI_* MPI4PY_* MASTER_ADDR MASTER_PORT",
    "CUDA_* CUBLAS* CUDNN_* NVIDIA_TF32_OVERRIDE HIP_* HSA_* ROCM_* MIOPEN_*",
    "OMP_* GOMP_* KMP_* MKL_* OPENBLAS_* MALLOC_* TORCH* PYTORCH_* TRITON_* DECENTRAL_*",
    "HF_HOME HF_*_CACHE HF_*_OFFLINE XDG_CACHE_HOME",
)
"""Forwarded from the user's shell; each text is one line of the script."""
TOKENS = "*TOKEN *TOKEN_* *SECRET* *PASSWORD* *PASSWD* *CREDENTIAL* *_KEY *_KEY_* *APIKEY* *_JWT"
"""Forwarded only if the text of `--setup` exports them by name, and not if a file that it reads does."""
OF_HOST = (
    "_ SHLVL PWD OLDPWD HOME USER LOGNAME DISPLAY KRB5CCNAME SSH_* XDG_RUNTIME_DIR",
    "HOST HOSTNAME DECENTRAL_ADDRESS NVIDIA_VISIBLE_DEVICES NVIDIA_DRIVER_CAPABILITIES",
    "OMPI_* PMIX_* PMI_* PRTE_* K_MPI_* SLURM* PBS_* TORCHELASTIC_* RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE",
)
"""Not forwarded by mpirun, since they describe one host, its login or a launcher."""
OF_SRUN = "HOME USER LOGNAME TMPDIR KRB5CCNAME SLURM* SRUN_* OMPI_* PMIX_* PMI_* CRAY* *_VISIBLE_DEVICES"
"""Also kept for srun, which reads some of them, and whose tasks have no login that would set the others."""


def list_exported_names(setup: str) -> list[str]:
    """Return the variables that a shell command names after `export`; none if its quotes cannot be read."""
    lexer = shlex.shlex(setup, posix=True, punctuation_chars=";&|")
    lexer.whitespace_split = True
    try:
        commands = [[*words] for _, words in groupby(lexer, lambda word: not word.strip(";&|"))]
    except ValueError:
        return []
    names = [word.partition("=")[0] for first, *words in commands if first == "export" for word in words]
    return [name for name in names if name.isascii() and name.isidentifier()]
