"""Find the modules that a program loads."""

import subprocess
import sys


def loaded_by(program: str) -> set[str]:
    """The modules that a fresh interpreter holds at the end of a program."""
    ending = "\nimport sys; print('\\n' + ' '.join(sorted(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", program + ending], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())
