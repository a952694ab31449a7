"""Each host gets its own folder for Triton's cache, from which only the user's own code is loaded."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from decentral.primitives.kernels import cache_folder


@pytest.fixture(autouse=True)
def shared_file_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All hosts have one home, and one folder for temporary files."""
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path / "home")})
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=0))
    monkeypatch.setattr(cache_folder, "gettempdir", lambda: str(tmp_path))


def choose_folder(host: str) -> Path:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(cache_folder, "socket", SimpleNamespace(gethostname=lambda: host))
        cache_folder.use_host_cache()
    return Path(os.environ.pop("TRITON_CACHE_DIR"))


def test_hosts_do_not_share_a_cache(tmp_path: Path) -> None:
    """All ranks wrote the same files of a shared home in the same step, which fails now and then on NFS."""
    first, again, second = map(choose_folder, "aab")
    assert first == again != second
    assert first.parent == tmp_path
    assert first.stat().st_mode & 0o777 == 0o700


def test_the_user_may_name_the_folder_or_tritons_home() -> None:
    os.environ["TRITON_HOME"] = "/scratch"
    assert choose_folder("a") == Path("/scratch/.triton/cache/a")
    os.environ["TRITON_CACHE_DIR"] = "/cache"
    assert choose_folder("a") == Path("/cache")


@pytest.mark.parametrize("flaw", ["writable", "link", "file", "noexec"])
def test_an_unfit_folder_gives_way_to_one_in_the_home(
    flaw: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = choose_folder("a")
    if flaw == "writable":
        folder.chmod(0o777)
    elif flaw == "noexec":
        monkeypatch.setattr(os, "ST_NOEXEC", 8, raising=False)
        monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=8))
    elif flaw == "link":
        folder.symlink_to(folder.rename(tmp_path / "elsewhere"))
    else:
        folder.rmdir()
        folder.touch()
    assert choose_folder("a") == tmp_path / "home/.triton/cache/a"
