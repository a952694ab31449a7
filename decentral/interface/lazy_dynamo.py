"""The earlier place of `decentral.patches.lazy_dynamo`."""

from decentral.patches.lazy_dynamo import defer_exclusion, take_step

__all__ = ["defer_exclusion", "take_step"]
