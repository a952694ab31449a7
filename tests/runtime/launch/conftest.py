from tests.cli.conftest import decentral as decentral
from tests.cli.conftest import small as small
from tests.launch.conftest import machine as machine
