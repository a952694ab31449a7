"""Packages that models and data often import, to tell how to install one that is missing."""

_SAME_NAMES = """accelerate albumentations datasets dgl einops fastai flwr geopandas gensim h5py igraph imageio keras
kornia lightning lmdb medmnist monai nltk ogb openml osmnx pandas peft polars pyarrow requests seaborn sentencepiece
spacy tensorboard tensorflow tiktoken timm tokenizers torchaudio torchmetrics torchtext torchvision tqdm transformers
wandb wilds xgboost"""
PACKAGES = {name: name for name in _SAME_NAMES.split()} | {
    "PIL": "pillow",
    "cv2": "opencv-python",
    "pytorch_lightning": "pytorch-lightning",
    "skimage": "scikit-image",
    "sklearn": "scikit-learn",
    "torch_geometric": "torch-geometric",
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
