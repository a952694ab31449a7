from decentral.errors import ConfigError as ConfigError
from decentral.errors import DecentralError as DecentralError
from decentral.errors import DivergedError as DivergedError
from decentral.errors import LostNeighborError as LostNeighborError
from decentral.errors import MissingEnvironmentError as MissingEnvironmentError
from decentral.errors import PreemptedError as PreemptedError
from decentral.experiment.api.experiments import simulate as simulate
from decentral.experiment.api.experiments import speedup as speedup
from decentral.experiment.api.experiments import train as train
from decentral.experiment.api.graph import Graph as Graph
from decentral.experiment.api.results import ComparisonResult as ComparisonResult
from decentral.experiment.api.results import RunResult as RunResult
from decentral.experiment.api.settings import load as load
from decentral.experiment.api.sweeps import SweepResult as SweepResult
from decentral.experiment.api.sweeps import sweep as sweep
from decentral.experiment.results.recorded_encoding import load_encoding as load_encoding
from decentral.integrations.loop.api import agree_on_batch_size as agree_on_batch_size
from decentral.integrations.loop.api import evaluate_averaged as evaluate_averaged
from decentral.integrations.loop.api import finish_steps as finish_steps
from decentral.integrations.loop.api import load_state_dict as load_state_dict
from decentral.integrations.loop.api import log_metrics as log_metrics
from decentral.integrations.loop.api import state_dict as state_dict
from decentral.integrations.loop.api import stats as stats
from decentral.integrations.loop.api import unwrap as unwrap
from decentral.integrations.loop.api import wrap as wrap
from decentral.integrations.loop.data.sampler import EpochSampler as EpochSampler
from decentral.integrations.loop.job import init as init
from decentral.integrations.loop.job import local_rank as local_rank
from decentral.integrations.loop.job import node_mesh as node_mesh
from decentral.integrations.loop.job import rank as rank
from decentral.integrations.loop.job import should_save as should_save
from decentral.integrations.loop.job import shutdown as shutdown
from decentral.integrations.loop.job import size as size
from decentral.integrations.loop.neighbors import Neighbors as Neighbors
from decentral.integrations.programs import neighbors as neighbors
from decentral.integrations.programs import run_program as run_program
from decentral.integrations.tree_hook import TreeState as TreeState
from decentral.integrations.tree_hook import tree_hook as tree_hook
from decentral.interface.algorithm import Algorithm as Algorithm
from decentral.interface.algorithm import State as State
from decentral.interface.peer import Peer as Peer
from decentral.runtime.programs.peer import ProgramPeer as ProgramPeer
from decentral.runtime.programs.running import ProgramResult as ProgramResult

__version__: str

compare = speedup
join = finish_steps
report = log_metrics
