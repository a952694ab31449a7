"""The base class of `streaming` and `streaming-diloco`. It chooses between the two stream mixers, and labels runs."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import Discriminator, Field, Tag, TypeAdapter

from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.streaming.asynchronous import PacingOptions, Streams
from decentral.algorithms.streaming.pass_schedule import PassSchedule
from decentral.algorithms.streaming.scheduled import FragmentSchedule, ScheduledStreams
from decentral.algorithms.streaming.stream_options import StreamOptions
from decentral.config.earlier_defaults import MAX_SLOWDOWN
from decentral.config.options import InFile
from decentral.config.resolved_methods import given
from decentral.errors import ConfigError

ALL_REDUCE = "all-reduce"
"""The word for one group of all nodes in the label of a run."""


def _get_schedule_kind(schedule: object) -> str:
    if isinstance(schedule, Mapping):
        is_of_fragments = schedule.keys() <= {"delay"} or any(str(key).startswith("fragment") for key in schedule)
        return "FragmentSchedule" if is_of_fragments else "PassSchedule"
    return type(schedule).__name__ if isinstance(schedule, PassSchedule | FragmentSchedule) else "auto"


def has_whole_passes(schedule: Any) -> bool:
    """Return whether the option `schedule` is auto, or has `pass_steps`."""
    return schedule is not None and _get_schedule_kind(schedule) != "FragmentSchedule"


Schedule = Annotated[
    Annotated[Literal["auto"], Tag("auto")]
    | Annotated[PassSchedule, Tag("PassSchedule")]
    | Annotated[FragmentSchedule, Tag("FragmentSchedule")],
    Discriminator(_get_schedule_kind),
]
_SCHEDULES: TypeAdapter[Schedule] = TypeAdapter(Schedule)


@dataclass(frozen=True, kw_only=True)
class StreamingMethod(PacingOptions, StreamOptions, Gossip):
    """A method whose groups average fragments while the nodes step, and which ends with one merged model."""

    mixer_class: ClassVar[type[Mixer]] = Streams
    ends_with_merge: ClassVar[bool] = True

    schedule: Annotated[Mapping[str, Any] | Schedule | None, InFile(Schedule | None)] = None
    """Sync schedule. Without one, training is asynchronous. With one, it is synchronous and also runs over NCCL. `auto`
    times the first steps, and then chooses the bits, the sync interval and the delay; it does not support `survive`. A
    fixed schedule, such as `{pass_steps: 1}`, is reproducible bit for bit."""
    max_slowdown: Annotated[int, Field(ge=1)] = MAX_SLOWDOWN
    """Asynchronous nodes have equal weight in the loss, unless they are more than this many times slower than the
    fastest of their group. With 1, all steps have equal weight, which is faster on IID data, and automatic with an
    `EpochSampler` or an IID partition."""

    def build_mixer(self, **options: Any) -> Mixer:
        """Build asynchronous streams, or scheduled ones if `schedule` is given. `options` override the method's own."""
        if self.schedule is None:
            return self.build_part(self.mixer_class, **options)
        for option in ("window", "budget", "max_slowdown"):
            if getattr(self, option) != getattr(StreamingMethod, option):
                raise ConfigError(
                    f"found `{option}` with `schedule`, but that option applies only to asynchronous streams; "
                    "omit one of them"
                )
        schedule = _SCHEDULES.validate_python(self.schedule)
        pace = dict(schedule) if isinstance(schedule, FragmentSchedule) else {"passes": schedule}
        return self.build_part(ScheduledStreams, **pace, **options)

    def for_survival(self) -> Self:
        if self.schedule == "auto":
            raise ConfigError(
                "found `schedule: auto` with `survive`, but choosing a sync schedule needs all nodes; give the fixed "
                "schedule that a run without `survive` prints, such as `{pass_steps: 1}`, or omit `schedule`"
            )
        return self

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        """Return the parts of a run's label: the method's name, its groups, its bits and its schedule, if given.

        Args:
            options: the method's validated section of the experiment, and not an instance of this class.
            graph: the label's words for the topology, such as `ring`; empty for a centralized method.
        """
        pace = _describe_schedule(options.schedule)
        return [options.name, cls.describe_groups(options, graph), *given(options, "bits"), pace]

    @classmethod
    def describe_groups(cls, options: Any, graph: str) -> str:
        """Return the words for the groups in a run's label; `graph` has the label's words for the topology."""
        if not isinstance(options.groups, str):
            return ALL_REDUCE if len(options.groups) == 1 else f"{len(options.groups)} groups"
        if options.groups == "edges":
            return f"{graph} edges"
        return ALL_REDUCE if graph.split()[:1] == ["complete"] else graph


def _describe_schedule(schedule: Schedule | None) -> str:
    """Return the words for a schedule in a run's label."""
    if isinstance(schedule, FragmentSchedule):
        return f"{schedule.fragments_per_step:g}/step delay={schedule.delay}"
    if isinstance(schedule, PassSchedule):
        return " ".join(f"{key}={value}" for key, value in schedule.model_dump(exclude_defaults=True).items())
    return "schedule=auto" if schedule else ""
