"""Packages that models and data often import, to tell how to install one that is missing."""

PACKAGES = {
    "PIL": "pillow",
    "accelerate": "accelerate",
    "albumentations": "albumentations",
    "cv2": "opencv-python",
    "datasets": "datasets",
    "dgl": "dgl",
    "einops": "einops",
    "fastai": "fastai",
    "flwr": "flwr",
    "geopandas": "geopandas",
    "gensim": "gensim",
    "h5py": "h5py",
    "igraph": "igraph",
    "imageio": "imageio",
    "keras": "keras",
    "kornia": "kornia",
    "lightning": "lightning",
    "lmdb": "lmdb",
    "medmnist": "medmnist",
    "monai": "monai",
    "nltk": "nltk",
    "ogb": "ogb",
    "openml": "openml",
    "osmnx": "osmnx",
    "pandas": "pandas",
    "peft": "peft",
    "polars": "polars",
    "pyarrow": "pyarrow",
    "pytorch_lightning": "pytorch-lightning",
    "requests": "requests",
    "seaborn": "seaborn",
    "sentencepiece": "sentencepiece",
    "skimage": "scikit-image",
    "sklearn": "scikit-learn",
    "spacy": "spacy",
    "tensorboard": "tensorboard",
    "tensorflow": "tensorflow",
    "tiktoken": "tiktoken",
    "timm": "timm",
    "tokenizers": "tokenizers",
    "torch_geometric": "torch-geometric",
    "torchaudio": "torchaudio",
    "torchmetrics": "torchmetrics",
    "torchtext": "torchtext",
    "torchvision": "torchvision",
    "tqdm": "tqdm",
    "transformers": "transformers",
    "wandb": "wandb",
    "wilds": "wilds",
    "xgboost": "xgboost",
}
"""Names for pip by those of the modules."""
USE_LAUNCHERS_MPI = (
    "set MPI4PY_LIBMPI to the launcher's libmpi.so.12 or libmpi.so.40; Debian's libmpich.so.12 needs a link named "
    "libmpi.so.12 in a folder of LD_LIBRARY_PATH; for other MPIs, build mpi4py with MPICC set to their mpicc "
    "(`pip install --force-reinstall --no-cache-dir --no-binary mpi4py mpi4py`)"
)
"""What to do if mpi4py has loaded no MPI library, or another one than the launcher's."""


def describe_missing_package(module: str) -> str | None:
    """Return how to install the package of a missing module; None if it is none of PACKAGES."""
    package = module.partition(".")[0]
    if package not in PACKAGES:
        return None
    return f"{package} is not installed; install it with `pip install {PACKAGES[package]}`"
