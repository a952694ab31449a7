from decentral.api.experiments import simulate as simulate
from decentral.api.experiments import speedup as speedup
from decentral.api.experiments import train as train
from decentral.api.graph import Graph as Graph
from decentral.api.results import ComparisonResult as ComparisonResult
from decentral.api.results import RunResult as RunResult
from decentral.api.settings import load as load
from decentral.errors import ConfigError as ConfigError
from decentral.errors import DecentralError as DecentralError
from decentral.errors import DivergedError as DivergedError
from decentral.errors import LostNeighborError as LostNeighborError
from decentral.errors import MissingEnvironmentError as MissingEnvironmentError
from decentral.errors import PreemptedError as PreemptedError
from decentral.experiment.recorded_encoding import load_encoding as load_encoding
from decentral.interface.algorithm import Algorithm as Algorithm
from decentral.interface.algorithm import State as State
from decentral.interface.peer import Peer as Peer
from decentral.wrapping.api import agree_on_batch_size as agree_on_batch_size
from decentral.wrapping.api import evaluate_averaged as evaluate_averaged
from decentral.wrapping.api import finish_steps as finish_steps
from decentral.wrapping.api import init as init
from decentral.wrapping.api import load_state_dict as load_state_dict
from decentral.wrapping.api import local_rank as local_rank
from decentral.wrapping.api import log_metrics as log_metrics
from decentral.wrapping.api import rank as rank
from decentral.wrapping.api import shutdown as shutdown
from decentral.wrapping.api import size as size
from decentral.wrapping.api import state_dict as state_dict
from decentral.wrapping.api import stats as stats
from decentral.wrapping.api import wrap as wrap

__version__: str

compare = speedup
join = finish_steps
report = log_metrics
