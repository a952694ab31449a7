"""Check whether gloo can encrypt its connections with TLS, which only some builds of torch support."""

import os

import torch

from decentral.errors import MissingEnvironmentError
from decentral.runtime.transport.media.gloo import create_gloo_device

VARIABLE = "GLOO_DEVICE_TRANSPORT"
TLS = "TCP_TLS"
_UNSUPPORTED = "unsupported gloo device"


def check_tls() -> None:
    """Raise MissingEnvironmentError if TLS is asked for and gloo cannot use it."""
    if os.environ.get(VARIABLE) != TLS:
        return
    fault = _try_device()
    if not fault:
        return
    if _UNSUPPORTED in fault:
        raise MissingEnvironmentError(
            f"{VARIABLE}={TLS}, but the gloo of torch {torch.__version__} has no TLS; install a torch built with "
            "USE_GLOO_WITH_OPENSSL=1, or unset it and connect the hosts by a VPN"
        )
    raise MissingEnvironmentError(
        f"{VARIABLE}={TLS}, but gloo cannot start it ({fault}); name its files in {VARIABLE}_{TLS}_PKEY, _CERT and "
        "_CA_FILE"
    )


def probe_tls() -> dict[str, bool]:
    """Return whether gloo has TLS, and whether the user has asked for it.

    Call this in a new process: it changes the variable, which torch reads only once.
    """
    requested = os.environ.get(VARIABLE) == TLS
    os.environ[VARIABLE] = TLS
    return {"available": _UNSUPPORTED not in _try_device(), "requested": requested}


def _try_device() -> str:
    """Create a gloo device, and return the first line of the error; an empty text if there is none."""
    try:
        create_gloo_device(None, one_machine=True)
    except RuntimeError as error:
        return str(error).splitlines()[0][:160]
    return ""
